"""Every field of vLLM's requests and configuration that kvledger changes in place, because no hook can return the value."""

import copy
import logging
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from vllm.config import KVTransferConfig, VllmConfig
    from vllm.v1.request import Request

logger = logging.getLogger(__name__)


def recompute_failed_loads(config: "KVTransferConfig") -> None:
    """A lost key must cost a recomputation, never a request. vLLM reads the policy after the connector is built.

    Under MultiConnector, vLLM reads the outer policy instead, and `check_transfer_config` has checked that policy.
    """
    if config.kv_load_failure_policy != "recompute":
        logger.info(
            "kvledger: kv_load_failure_policy set to 'recompute' (was %r), so that a failed load fails no request",
            config.kv_load_failure_policy,
        )
        config.kv_load_failure_policy = "recompute"


def remove_connector(vllm_config: "VllmConfig") -> None:
    vllm_config.kv_transfer_config = None


def hash_again(request: "Request", salt: str) -> None:
    """Give a new request another `cache_salt`, and the block hashes that follow from it."""
    request.cache_salt = salt
    request.block_hashes.clear()
    request.update_block_hashes()


def keep_state_at(request: "Request", position: int) -> None:
    """Within a prompt, vLLM keeps a window or a recurrent state only at this one position."""
    request.shared_prefix_boundary = position


def hide_from_connectors(request: "Request", parameter: str) -> None:
    if isinstance(request.kv_transfer_params, dict):
        request.kv_transfer_params.pop(parameter, None)


def send_to_ranks(request: "Request", transfer_params: dict[str, Any]) -> None:
    params = request.sampling_params = copy.copy(request.sampling_params)  # other requests may have the same object
    params.extra_args = params.extra_args | {"kv_transfer_params": transfer_params}


def count_only_loaded_tokens(request: "Request") -> None:
    """vLLM counts a hit as cached tokens when the load begins. After a load that failed in part, it computes the rest.

    vLLM admits the request again after the load, and `num_computed_tokens` is then what has arrived (contract H-11).
    """
    stats, arrived = request.prefill_stats, request.num_computed_tokens
    if arrived and stats is not None and arrived < min(stats.num_cached_tokens, stats.num_prompt_tokens - 1):
        local = min(stats.num_local_cached_tokens, arrived)
        stats.set(stats.num_prompt_tokens, local, arrived - local)


def clear_failed_load_flag(request: "Request") -> None:
    """From 0.36 on, vLLM ignores a connector's answer after a failed load, even "ask again later" (contract R-25).

    Without vLLM's mark, the request is treated as in earlier releases. The ledger still offers it no hit.
    """
    if hasattr(request, "has_failed_kv_load"):
        request.has_failed_kv_load = False


def uncount_loaded_answer(request: "Request") -> None:
    """A preempted request ends while a connector loads its answer's KV. Those tokens must not count as computed.

    Otherwise vLLM caches the load's target as the answer's recurrent state, even if the load never fills it (contract G33).
    """
    request.num_computed_tokens = min(request.num_computed_tokens, request.num_prompt_tokens)
