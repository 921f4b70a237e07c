"""Follows what changes the KV of a running engine without a trace in the block hashes: calls to the ranks, and requests."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from kvledger.identity import unhashed
from kvledger.identity.adapters import Adapters
from kvledger.identity.model import state_of_weights
from kvledger.mooncake.faults import Faults

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.request import Request

WEIGHT_CALLS = ("load_model", "reload_weights", "reset_weights", "update_weights", "finish_weight_update")
"""The methods of vLLM's workers that write weights."""


class Changes:
    """Tells `adapters` of adapters, and `new_weights` of weights. vLLM's loop calls all methods, so there is one thread."""

    def __init__(self, adapters: Adapters, new_weights: Callable[[], None], faults: Faults) -> None:
        self._adapters = adapters
        self._new_weights = new_weights
        self._faults = faults
        self._files_are_as_at_start: Callable[[], bool] = lambda: False

    def started(self, vllm_config: "VllmConfig") -> None:
        """The ranks have loaded the model of this configuration."""
        model, load = vllm_config.model_config, vllm_config.load_config
        first = state_of_weights(model, load)
        self._files_are_as_at_start = lambda: first is not None and state_of_weights(model, load) == first
        if vllm_config.lora_config is not None:
            self._adapters.numbers.capacity = vllm_config.lora_config.max_cpu_loras

    def ranks_called(self, method: object, arguments: tuple[Any, ...], worked: bool) -> None:
        """The engine has called a method of all its ranks."""
        if method == "add_lora" and worked:
            self._adapters.added(*arguments)
        elif method == "remove_lora" and worked:
            self._adapters.removed(*arguments)
        elif method in WEIGHT_CALLS and not (worked and self._reads_the_same_files(method, arguments)):
            self._files_are_as_at_start = lambda: False  # the ranks may have another path from now on
            self._new_weights()

    def _reads_the_same_files(self, method: object, arguments: tuple[Any, ...]) -> bool:
        """`reload_weights` without a source, as after a sleep of level 2."""
        no_source = all(isinstance(argument, bool | None) for argument in arguments)
        return method == "reload_weights" and no_source and self._files_are_as_at_start()

    def arrived(self, request: "Request") -> None:
        """vLLM has a new request, and has not yet looked into its cache."""
        unhashed.separate(request, self._faults)
        if request.lora_request is not None:
            self._adapters.arrived(request)

    def admitted(self, request: "Request") -> None:
        """vLLM is about to send the request to the ranks."""
        unhashed.drop_late_delta(request, self._faults)

    def finished(self, request: "Request") -> None:
        """vLLM computes nothing more for the request."""
        if request.lora_request is not None:
            self._adapters.ended(request)
