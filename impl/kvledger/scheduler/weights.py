"""Watches what can change a running engine's KV without changing its block hashes: weights, adapters and encoded media."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from kvledger.identity import unhashed
from kvledger.identity.old_media import OldMedia
from kvledger.identity.rank_calls import Effect, effect_of, label_of, name_of, wakes_weights
from kvledger.identity.ranks import Ranks
from kvledger.identity.written_adapters import WrittenAdapters
from kvledger.protocol import Ledger
from kvledger.scheduler.context import Context
from kvledger.scheduler.epochs import Epoch, Epochs

if TYPE_CHECKING:
    from vllm.config import LoRAConfig
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request


class Weights:
    """Notices when the model may have changed, so that KV of old weights is never saved or loaded under the current keys.

    It is told of calls to the ranks, of resets and of requests. `follow` then says whether the keys change.
    `drop_lookups` is called when an adapter's blocks get new names.
    """

    has_work = False  # `follow` runs in quiet steps, too

    def __init__(self, context: Context, drop_lookups: Callable[[], None]) -> None:
        engine = context.engine
        self.adapters = context.adapters
        self.old_media = OldMedia(engine.encoded_media)
        self._context = context
        self._grades = context.confirmed.marks.weights
        self._drop_lookups = drop_lookups
        self._not_empty: set[str] = set()
        self._requests: set[str] = set()
        self.start(Ranks(engine), engine.facts.adapters if engine.has_core else None)

    def start(self, ranks: Ranks, lora: "LoRAConfig | None") -> None:
        """Read the weights that the ranks have now, which are those of the namespace, and begin to watch them."""
        settings = self._context.settings
        self.ranks = ranks
        if self._context.engine.has_core and self._context.engine.facts.spans_hosts:
            self.adapters.remote_ranks = ranks
        if not self._context.plan.groups:
            ranks.obstacle = "this engine neither saves nor loads"
        elif settings.read_weights:
            ranks.start()
        version, faults = self._context.engine.weight_version, self._context.faults
        self.epochs = Epochs(
            settings.training_run, version, faults, ranks, fixed=settings.fixed_weights, outdate=self._outdate
        )
        if lora is not None:
            self.adapters.numbers.capacity = lora.max_cpu_loras
            if ranks.are_comparable:
                self.adapters.written = WrittenAdapters(ranks, lora.max_loras)

    def follow(self, ledger: Ledger, *, admitting: bool) -> Epoch | None:
        """The next epoch, if the keys change. Call this before a request uses the store, and before a forward."""
        self.compare_adapters()
        epoch = self.epochs.follow(ledger, admitting=admitting)
        if self.ranks.new_patches or self._context.names.are_withheld:
            self._follow_patches()
        return epoch

    def _follow_patches(self) -> None:
        """Isolation is not enough for an engine with a new patch, which may treat each request differently.

        `weights_version` names only the code that the engine had at its start.
        """
        is_withheld = bool(self.ranks.new_patches)
        if is_withheld == self._context.names.are_withheld:
            return
        self._context.names.are_withheld = is_withheld
        self._drop_lookups()
        if is_withheld:
            self._context.faults.record(
                "foreign code",
                f"{min(self.ranks.new_patches)}, so the engine neither saves nor loads KV while that code is there. If its "
                "effect is the same for all requests, install it before the engine starts, and set weights_version",
            )

    def _outdate(self) -> None:
        self._grades.outdate()
        self.old_media.outdate()

    def before_call(self, method: object, arguments: tuple[Any, ...]) -> bool:
        """The engine is about to call its ranks. False if `ranks_called` need not hear of that call."""
        name = name_of(method)
        effect = effect_of(name, arguments)
        if effect is Effect.UNKNOWN and (name in self._context.settings.read_only_calls or self._is_empty(method)):
            return False
        if effect is not Effect.NONE or wakes_weights(name, arguments) is False:
            self.epochs.before_change(is_known=effect is Effect.WRITES)
            self.adapters.written.expect_write()
        elif name in ("add_lora", "pin_lora"):
            self.compare_adapters()  # later, what vLLM has loaded from files would look written
        return True

    def _is_empty(self, method: object) -> bool:
        """Whether this method of the workers does nothing. Only a no is cached, because a call may replace a method."""
        if not isinstance(method, str) or method in self._not_empty:
            return False
        if not self.ranks.is_empty(method):
            self._not_empty.add(method)
        return method not in self._not_empty

    def ranks_called(self, method: object, arguments: tuple[Any, ...], worked: bool) -> None:
        """The engine has called a method of all its ranks. A call that has failed may still have changed some ranks."""
        name = name_of(method)
        effect = effect_of(name, arguments)
        self.ranks.called(name, arguments, worked=worked)
        if effect is not Effect.NONE:
            self.adapters.may_be_dropped()
            if effect is Effect.WRITES:
                self.epochs.weights_written(f"the call {name}")
            else:
                self.epochs.unknown_call(f"the call {name}", label_of(name, arguments))
        elif name == "wake_up":
            self.hint()
        elif name == "add_lora":
            if worked:
                self.adapters.added(*arguments)
            elif len(arguments) == 1 and hasattr(arguments[0], "lora_int_id"):  # else no rank has begun
                self.adapters.failed_to_add(*arguments)
        elif name == "remove_lora":
            if worked:
                self.adapters.removed(*arguments)
            else:
                self.adapters.written.may_be_removed()
                self.adapters.may_be_dropped()

    def hint(self) -> None:
        """Suspect new weights, because vLLM resets its cache or has woken up. A trainer may write without a call, now or next.

        Usually the next request compares the weights. A running server compares them at once, because no trainer shares
        its process, and the first hit after a reset shall not be slow.
        """
        if self.ranks.are_comparable and not (self.ranks.is_in_process or self.ranks.are_paused()):
            self.epochs.hint(at_once=True)
            return
        self.adapters.written.expect_write()
        self.epochs.hint()

    def compare_adapters(self) -> None:
        written = self.adapters.written.compare(self.adapters.numbers.in_use())
        if written is not None:
            self._grades.outdate_adapters(written.paths)
            self.old_media.outdate_adapters()
            self._drop_lookups()
            if written.is_update:
                self.epochs.adapter_written()

    def step_ended(self, output: "SchedulerOutput") -> None:
        """The ranks load an adapter in the first step that needs it."""
        if loras := [new.lora_request for new in output.scheduled_new_reqs if new.lora_request]:
            self.adapters.written.loaded(loras)

    def arrived(self, request: "Request") -> None:
        """vLLM has a new request, and has not yet looked into its cache."""
        if self.ranks.is_in_process and not self._requests and not self._context.settings.fixed_weights:
            self.hint()  # `IdleWrite`: the program may have changed the model, and plain vLLM needs no reset
        self._requests.add(request.request_id)
        unhashed.separate(request, self._context.faults)
        if request.lora_request is not None:
            self.adapters.arrived(request)
        self._context.names.note(request)

    def admitted(self, request: "Request", *, has_load: bool) -> None:
        """vLLM is about to send the request to the ranks. Without a load of kvledger, another connector may load."""
        self._context.names.note(request)  # a streaming-input session may have new media
        if self.old_media.are_in(request):
            self._context.confirmed.reads_old_media(request)
        trusts_siblings = self.epochs.trusts_siblings and not self.adapters.written.has(request.lora_request)
        if not has_load and not trusts_siblings:
            self._context.confirmed.distrust_load(request)
        unhashed.drop_late_delta(request, self._context.faults)
        self.adapters.salt(request.lora_request)  # the adapter may have been unknown at the request's arrival

    def finished(self, request: "Request") -> None:
        """vLLM computes nothing more for the request."""
        self._requests.discard(request.request_id)
        if self.ranks.is_in_process and not self._requests:
            self.epochs.before_change()  # from now on, every change is the program's
        if request.lora_request is not None:
            self.adapters.ended(request)
