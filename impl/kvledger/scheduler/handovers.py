"""Recognizes a *handover*: in disaggregated prefill, another connector brings a prompt's KV from another engine.

kvledger cannot check such KV. The request itself names the source, so a client can forge it, and vLLM's connectors deliver
wrong KV when a lease ends too early (`conformance/upstream/README.md`). A save would pass that on to every engine.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from vllm.v1.request import Request


def _parameters(request: "Request") -> dict[Any, Any]:
    return request.kv_transfer_params if isinstance(request.kv_transfer_params, dict) else {}


def is_prefilled_elsewhere(request: "Request") -> bool:
    """Whether a decode engine has yet to fetch the prompt's KV. NIXL clears the flag when its load begins."""
    return bool(_parameters(request).get("do_remote_prefill"))


def is_disaggregated(request: "Request") -> bool:
    """Whether this is the prefill or the decode of a request that two engines serve."""
    return is_prefilled_elsewhere(request) or bool(_parameters(request).get("do_remote_decode"))


def names_a_source(request: "Request") -> bool:
    """Whether a new request tells another connector where to fetch KV. A prefill engine, too, may fetch an earlier turn's."""
    remote = (value for name, value in _parameters(request).items() if str(name).startswith("remote_"))
    return is_prefilled_elsewhere(request) or any(remote)
