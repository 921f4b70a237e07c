"""What each call that an engine sends to its ranks does to the weights.

A call is harmless only if it is listed here, after somebody has read it in each supported vLLM.
`tests/unit/identity/test_vllm_inputs.py` fails when a release has a call that is in neither list.
"""

import dis
import enum
import inspect
from typing import Any

WEIGHT_CALLS = (
    "load_model",
    "reload_weights",  # also without arguments: the files, or the path in the ranks' configuration, may have changed
    "reset_weights",
    "start_weight_update",
    "start_draft_weight_update",
    "update_weights",
    "finish_weight_update",
    "update_config",  # replaces the configuration of the model in the ranks
    "handle_ft_command",  # may read experts from the files again
)
"""The methods of vLLM's workers that write weights."""

_MEMORY_CALLS = "checkpoint_prepare checkpoint_restore discard set_kv_cache_reclaimable sleep wake_up"
_HARMLESS_BY_REASON = {
    "the engine's loop": """
        execute_dummy_batch execute_model next_kv_transfer_poll_time poll_kv_transfers probe_forward randomize_dummy_inputs
        sample_tokens shutdown synchronize_device take_draft_token_ids""",
    "changes adapters, which adapter_numbers.py follows": "add_lora remove_lora",
    "hands over data of tokens beside the KV": "flush_aux_output",
    "opens or closes a connection to a trainer": "init_weight_transfer_engine shutdown_weight_transfer_engine",
    "gives memory away and takes it back; `effect_of` checks that the weights are kept": _MEMORY_CALLS,
    "moves experts between the ranks of one model": "elastic_ep_execute",
    "drops data that is computed again": "release_late_interaction_query_cache reset_encoder_cache reset_mm_cache",
    "the start": """
        compile_or_warm_up_model determine_available_memory disable_extensible_kv_cache extend_kv_cache init_device
        initialize_from_config notify_kv_cache_ready set_kv_cache_layout set_mamba_block_size update_max_model_len""",
    "changes no computation": """
        annotate_profile check_health compute_weight_checksums extensible_kv_cache_unsupported_reason
        get_cache_block_size_bytes get_compilation_match_table get_draft_model get_encoder_timing_stats
        get_kv_cache_layer_configs get_kv_cache_spec get_kv_connector_handshake_metadata get_model get_model_inspection
        get_simple_cpu_offload_num_cpu_blocks get_supported_kv_cache_layouts get_supported_tasks
        has_incomplete_weight_update list_loras pin_lora profile save_sharded_state save_tensorized_model
        sleep_mode_backend supports_draft_weight_updates vocab_size""",
    "a function that only reads": """
        kvledger.identity.ranks.answer vllm.v1.executor.cuda_checkpoint_executor._validate_nccl_checkpoint""",
    "the start of another connector of kvledger in this engine": """
        kvledger.sides.call_rank kvledger.vllm_glue.nan_outputs.watch_outputs""",
}
HARMLESS_CALLS = frozenset(" ".join(_HARMLESS_BY_REASON.values()).split())

_RETURNS_CONSTANT = frozenset({"RESUME", "NOP", "LOAD_CONST", "LOAD_SMALL_INT", "RETURN_CONST", "RETURN_VALUE"})


class Effect(enum.Enum):
    NONE = enum.auto()
    WRITES = enum.auto()
    UNKNOWN = enum.auto()
    """`apply_model`, a function, a method of a worker extension, or a call of a newer vLLM."""


def name_of(method: object) -> str:
    """A method of the workers has its own name. A function has the name of its module, too."""
    if isinstance(method, str):
        return method
    return f"{getattr(method, '__module__', '')}.{getattr(method, '__qualname__', type(method).__name__)}"


def label_of(name: str, arguments: tuple[Any, ...]) -> str:
    """A call's name, with that of any function that it runs, as `apply_model` does."""
    return " ".join([name, *map(name_of, filter(callable, arguments))])


class Suspects:
    """The unknown calls that have left the weights as they were. They may still act, in a way that no digest shows.

    A trainer also sets up a new replica, and may write equal weights. So calls before the first request are not among them, and
    neither are calls that came together with a trainer's call. Otherwise a restarted replica would never share again.
    """

    def __init__(self) -> None:
        self._without_update: frozenset[frozenset[str]] = frozenset()
        self._of_trainers: frozenset[str] = frozenset()
        self.is_serving = False

    def note(self, calls: frozenset[str], *, is_update: bool) -> None:
        """These calls have run between two readings of the weights."""
        if is_update:
            self._of_trainers |= calls
        elif self.is_serving:
            self._without_update |= {calls}

    def names(self) -> list[str]:
        return sorted({name for calls in self._without_update if calls.isdisjoint(self._of_trainers) for name in calls})


def effect_of(name: str, arguments: tuple[Any, ...]) -> Effect:
    """What the call may do to the weights, even if it fails."""
    if name in HARMLESS_CALLS:
        # Only a sleep of level 1 keeps a copy of the weights.
        drops_weights = (name == "sleep" and arguments not in ((), (1,))) or (
            name == "discard" and any(set(tags) != {"kv_cache"} for tags in arguments)
        )
        return Effect.WRITES if drops_weights else Effect.NONE
    return Effect.WRITES if name in WEIGHT_CALLS else Effect.UNKNOWN


def may_discard_kv(name: str) -> bool:
    """Whether the blocks of the KV cache may lose their bytes in this call."""
    return name not in HARMLESS_CALLS or name in _MEMORY_CALLS.split()


def wakes_weights(name: str, arguments: tuple[Any, ...]) -> bool | None:
    """True if the call gives the weights their memory back, False if it takes that memory, and None for other calls."""
    if name == "sleep" or (name == "discard" and effect_of(name, arguments) is Effect.WRITES):
        return False
    if name == "wake_up" and all(tags is None or "weights" in tags for tags in arguments):
        return True
    return None


def is_empty_method(worker: object, name: str) -> bool:
    """Runs in a rank: whether the method's code only returns a constant."""
    method = getattr(worker, name, None)
    if not inspect.ismethod(method) or not inspect.isfunction(method.__func__):
        return False
    return all(instruction.opname in _RETURNS_CONSTANT for instruction in dis.get_instructions(method))
