"""Follows what changes the KV of a running engine without a trace in the block hashes: calls to the ranks, and requests."""

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any, Protocol

from kvledger.faults import Faults
from kvledger.identity import unhashed
from kvledger.identity.adapters import Adapters
from kvledger.identity.rank_calls import Effect, effect_of, name_of, wakes_weights
from kvledger.identity.ranks import Ranks
from kvledger.identity.written_adapters import WrittenAdapters

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request


class Weights(Protocol):
    """Whoever must know that the weights may have changed."""

    def before_change(self, *, is_known: bool = False) -> None: ...

    def weights_written(self, call: str) -> None: ...

    def adapter_written(self) -> None: ...

    def unknown_call(self, call: str) -> None: ...

    def hint(self, *, at_once: bool = False) -> None: ...


class Changes:
    """Tells `adapters` of adapters, and `weights` of weights. vLLM's loop calls all methods, so there is one thread.

    `outdate` keeps the KV that vLLM has so far for some adapters' paths from being saved.
    """

    def __init__(
        self,
        adapters: Adapters,
        weights: Weights,
        faults: Faults,
        outdate: Callable[[set[str]], None] = lambda _paths: None,
    ) -> None:
        self._adapters = adapters
        self._weights = weights
        self._faults = faults
        self._outdate = outdate
        self._ranks = Ranks(None)
        self._read_only: Collection[str] = ()
        self._not_empty: set[str] = set()

    def started(self, vllm_config: "VllmConfig", ranks: Ranks | None = None, read_only: Collection[str] = ()) -> None:
        """The ranks have loaded the model of this configuration. `read_only` is the setting `read_only_calls`."""
        self._ranks = ranks or self._ranks
        self._read_only = read_only
        if (lora := vllm_config.lora_config) is not None:
            self._adapters.numbers.capacity = lora.max_cpu_loras
            if self._ranks.are_comparable:
                self._adapters.written = WrittenAdapters(self._ranks, lora.max_loras)

    def before_call(self, method: object, arguments: tuple[Any, ...]) -> bool:
        """The engine is about to call its ranks. False if `ranks_called` need not hear of that call."""
        name = name_of(method)
        effect = effect_of(name, arguments)
        if effect is Effect.UNKNOWN and (name in self._read_only or self._is_empty(method)):
            return False
        if effect is not Effect.NONE or wakes_weights(name, arguments) is False:
            self._weights.before_change(is_known=effect is Effect.WRITES)
            self._adapters.written.expect_write()
        elif name in ("add_lora", "pin_lora"):
            self.compare_adapters()  # later, what vLLM has loaded from files would look written
        return True

    def _is_empty(self, method: object) -> bool:
        """Only the answer no is kept, because a call may replace a method."""
        if not isinstance(method, str) or method in self._not_empty:
            return False
        if not self._ranks.is_empty(method):
            self._not_empty.add(method)
        return method not in self._not_empty

    def ranks_called(self, method: object, arguments: tuple[Any, ...], worked: bool) -> None:
        """The engine has called a method of all its ranks. A call that has failed may still have changed some ranks."""
        name = name_of(method)
        effect = effect_of(name, arguments)
        self._ranks.called(name, arguments, worked=worked)
        if effect is not Effect.NONE:
            self._adapters.may_be_dropped()
            tell = self._weights.weights_written if effect is Effect.WRITES else self._weights.unknown_call
            tell(f"the call {name}")
        elif name == "wake_up":
            self.hint()
        elif name == "add_lora":
            if worked:
                self._adapters.added(*arguments)
            elif len(arguments) == 1 and hasattr(arguments[0], "lora_int_id"):  # else no rank has begun
                self._adapters.failed_to_add(*arguments)
        elif name == "remove_lora":
            if worked:
                self._adapters.removed(*arguments)
            else:
                self._adapters.written.may_be_removed()
                self._adapters.may_be_dropped()

    def hint(self) -> None:
        """vLLM resets its cache, or has woken up. A trainer may have written without a call, or may do so next.

        A running server reads at once, because people time the first hit after a reset, and no trainer shares its process.
        """
        if self._ranks.are_comparable and self._ranks.are_serving():
            self._weights.hint(at_once=True)
            return
        self._adapters.written.expect_write()
        self._weights.hint()

    def compare_adapters(self) -> None:
        """Call this before a request uses the store, and before a forward."""
        written = self._adapters.written.compare(self._adapters.numbers.in_use())
        if written is not None:
            self._outdate(written.paths)
            if written.is_update:
                self._weights.adapter_written()

    def step_ended(self, output: "SchedulerOutput") -> None:
        """The ranks load an adapter in the first step that needs it."""
        if loras := [new.lora_request for new in output.scheduled_new_reqs if new.lora_request]:
            self._adapters.written.loaded(loras)

    def arrived(self, request: "Request") -> None:
        """vLLM has a new request, and has not yet looked into its cache."""
        unhashed.separate(request, self._faults)
        if request.lora_request is not None:
            self._adapters.arrived(request)

    def admitted(self, request: "Request") -> None:
        """vLLM is about to send the request to the ranks."""
        unhashed.drop_late_delta(request, self._faults)
        self._adapters.salt(request.lora_request)  # the adapter may have been unknown at the request's arrival

    def finished(self, request: "Request") -> None:
        """vLLM computes nothing more for the request."""
        if request.lora_request is not None:
            self._adapters.ended(request)
