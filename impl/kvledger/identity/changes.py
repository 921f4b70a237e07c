"""Follows what changes the KV of a running engine without a trace in the block hashes: calls to the ranks, and requests."""

from typing import TYPE_CHECKING, Any, Protocol

from kvledger.faults import Faults
from kvledger.identity import unhashed
from kvledger.identity.adapters import Adapters
from kvledger.identity.rank_calls import Effect, effect_of, name_of

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.request import Request


class Weights(Protocol):
    """Whoever must know that the weights may have changed."""

    def weights_written(self, call: str) -> None: ...

    def unknown_call(self, call: str) -> None: ...


class Changes:
    """Tells `adapters` of adapters, and `weights` of weights. vLLM's loop calls all methods, so there is one thread."""

    def __init__(self, adapters: Adapters, weights: Weights, faults: Faults) -> None:
        self._adapters = adapters
        self._weights = weights
        self._faults = faults

    def started(self, vllm_config: "VllmConfig") -> None:
        """The ranks have loaded the model of this configuration."""
        if vllm_config.lora_config is not None:
            self._adapters.numbers.capacity = vllm_config.lora_config.max_cpu_loras

    def ranks_called(self, method: object, arguments: tuple[Any, ...], worked: bool) -> None:
        """The engine has called a method of all its ranks. A call that has failed may still have changed some ranks."""
        name = name_of(method)
        effect = effect_of(name, arguments)
        if effect is not Effect.NONE:
            self._adapters.may_be_dropped()
            tell = self._weights.weights_written if effect is Effect.WRITES else self._weights.unknown_call
            tell(f"the call {name}")
        elif name == "add_lora":
            if worked:
                self._adapters.added(*arguments)
            elif len(arguments) == 1 and hasattr(arguments[0], "lora_int_id"):  # else no rank has begun
                self._adapters.failed_to_add(*arguments)
        elif name == "remove_lora":
            if worked:
                self._adapters.removed(*arguments)
            else:
                self._adapters.may_be_dropped()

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
