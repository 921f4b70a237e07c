"""Makes the calls of an RL trainer or an operator to one engine: updates, probes, pauses, sleeps and resets.

The calls may come in any order. The trainer adds only what vLLM or a setting demands, such as a wake-up before a write.

The trainer calls one engine or both, before a request or while that request waits, loads or computes. Most of these stories
end with a turn that continues a cached conversation across an update. These calls are drawn:

- Update: a worker extension or `reload_weights` writes, or the trainer writes within the ranks' process. It then resets,
  unless the engine is idle. The update is a checkpoint, the start's weights, or equal weights. It may also change one bit,
  two rows or a scale of the last rank, or fail halfway.
- Invisible change: a worker extension changes the marks, but no tensor. The trainer undoes that change before the next
  update.
- Adapter: an adapter without files is added or replaced.
- Probe: the method is empty, only reads, or is in `read_only_calls`.
- Pause, sleep: each mode and both levels, with and without a reset of the connector. The weights may wake before the cache.
- Reset: with and without the connector and the running requests. vLLM refuses many of these resets.
- Version: equal versions mean equal weights, as `training_run` assumes.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial

from tests.simulated.generated.account import Account
from tests.simulated.generated.core import BrokenUpdateError, Core
from tests.simulated.generated.story import TENSOR_ADAPTER, Setup, Turn
from tests.simulated.published.engine import Engine

Steps = Iterator[None]
WAIT_STEPS = 3
REFUSED_BY_VLLM = "Failed to reset KV cache"
REFUSED_BY_CONNECTOR = "Failed to reset the KV connector"
"""The caller gets these errors, and the engine goes on."""


class Trainer:
    def __init__(self, engine: Engine, setup: Setup) -> None:
        self.seen: Counter[str] = Counter()
        self.core = Core(engine, is_packed=setup.packed, is_in_program=setup.in_program)
        self.account = Account(setup, self.core.loading_adapters)
        self._engine = engine
        self._setup = setup
        self._is_calling = False
        self._owes_weights = False
        self._watch_resets()

    def call(self, calls: Sequence[str]) -> Steps:
        """Each call has a method for its part before the slash. At the end the engine serves again."""
        while self._is_calling:
            yield
        self._is_calling = True
        for call in calls:
            kind, *arguments = call.split("/")
            self.seen[f"calls: {' '.join([kind, *arguments[:1]])}"] += 1
            yield from getattr(self, f"_{kind.replace(' ', '_')}")(*arguments) or ()
        self._resume()
        self._is_calling = False

    def can_serve(self, turn: Turn) -> bool:
        return turn.adapter != TENSOR_ADAPTER or TENSOR_ADAPTER in self._engine.runner.weights.adapters

    def _wait(self) -> Steps:
        yield from [None] * WAIT_STEPS

    def _probe(self, kind: str) -> None:
        self.core.collective_rpc(f"{kind}_probe")
        if kind != "empty" and f"{kind}_probe" not in self._setup.settings.get("read_only_calls", ()):
            self.account.unknown_call()

    def _steer(self, strength: str) -> None:
        """kvledger assumes that no invisible change comes with an update."""
        if not self.account.has_unread_update and not self._owes_weights:
            self.seen["trainers: invisible changes"] += 1
            self._set_strength(int(strength))

    def _end_steering(self) -> None:
        if self.core.workers[0].strength:
            self._set_strength(0)

    def _set_strength(self, strength: int) -> None:
        self.core.collective_rpc("steer", args=(strength,))
        self._engine.runner.weights = self.core.weights()
        self.account.unknown_call()

    # -- weights -----------------------------------------------------------

    def _reload(self, update: str) -> None:
        with self._writing():
            self.core.collective_rpc("reload_weights", args=(update,))

    def _extension(self, update: str) -> None:
        self.account.has_run_unknown_code = True
        with self._writing():
            self.core.collective_rpc("write", args=(update,))

    def _in_process(self, update: str, reset: str) -> None:
        """Only a reset or an idle time tells of such a write. A reset that spares the connector needs `read_weights`."""
        with self._writing():
            for worker in self.core.workers:
                with contextlib.suppress(BrokenUpdateError):
                    worker.write(update)
        may_spare = self._setup.settings.get("read_weights", True)
        if reset == "none" and self._setup.reads_weights and not self._engine.scheduler.requests:
            self.seen["trainers: writes without a reset"] += 1
        else:
            self._reset(reset if may_spare and reset != "none" else "connector")
        if self.account.has_unused_version:  # kvledger would trust that version
            self._version()

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        self._wake()
        self._end_steering()
        with contextlib.suppress(BrokenUpdateError):
            yield
        self._owes_weights = False
        self._engine.runner.weights = self.core.weights()
        self.account.written(self._engine.runner.weights.model)

    def _adapter(self, seed: str) -> None:
        if self._owes_weights:
            self._reload("equal")
        self._wake()
        self._end_steering()
        before = self._engine.runner.weights
        self.core.collective_rpc("put_adapter", args=(TENSOR_ADAPTER, int(seed)))
        self._engine.runner.weights = self.core.weights()
        if self._engine.runner.weights != before:
            self.account.new_adapter(seed)
        else:
            self.account.unknown_call()

    def _version(self) -> None:
        """Equal versions mean equal weights, as `training_run` assumes."""
        self._end_steering()
        version = str(self._engine.runner.weights.model)
        if version != self.core.get_weight_version():
            self.core.set_weight_version(version)
            self.account.new_version()

    # -- pauses and sleeps -------------------------------------------------

    def _pause(self, mode: str, reset: str = "all") -> Steps:
        yield from self._complete(partial(self.core.pause_scheduler, mode, reset != "none", reset == "all"))

    def _sleep(self, level: str, mode: str, reset: str = "all") -> Steps:
        if self.core.model_executor.is_sleeping:
            return
        if level == "2":  # an update must follow
            self._end_steering()
        yield from self._complete(partial(self.core.sleep, int(level), mode, reset == "all"))
        if self.core.model_executor.is_sleeping:
            self.seen[f"sleeps: level {level}"] += 1
            self._owes_weights = level == "2"

    def _complete(self, begin: Callable[[], Future | None]) -> Steps:
        if self.core.model_executor.is_sleeping:  # another mode could let a kept request run
            return
        with _may_be_refused():
            if future := begin():
                while self.core.has_work():
                    yield
                self.core._notify_idle_state_callbacks()
                future.result()

    def _wake(self) -> None:
        """The KV cache sleeps on."""
        if "weights" in self.core.model_executor.sleeping_tags:
            self.core.wake_up(["weights"])

    def _resume(self) -> None:
        if self._owes_weights:
            self._reload("equal")
        if self.core.model_executor.is_sleeping:
            self.core.wake_up()
        self.core.resume_scheduler()

    # -- resets ------------------------------------------------------------

    def _reset(self, how: str) -> None:
        with _may_be_refused():
            self.core.reset_prefix_cache(how in ("running", "all"), how in ("connector", "all"))
        if how in ("connector", "all") and not self.core.is_scheduler_paused():
            self.account.reset_was_bare()

    def _watch_resets(self) -> None:
        """vLLM's result does not say whether vLLM or a connector has refused, and a pause resets at a later time."""
        scheduler = self._engine.scheduler
        _after(scheduler.kv_cache_manager, "reset_prefix_cache", self._note_reset)
        _after(scheduler, "reset_connector_cache", lambda _: self.account.connector_reset())
        _after(scheduler, "reset_encoder_cache", lambda _: self.account.encoder_reset())

    def _note_reset(self, is_done: bool) -> None:
        self.seen[f"resets: {'done' if is_done else 'refused'}"] += 1
        self.account.cache_reset(is_done=is_done)


def _after(owner: object, name: str, tell: Callable[[bool], None]) -> None:
    method = getattr(owner, name)

    def call_and_tell() -> bool:
        result = method()
        tell(result)
        return result

    setattr(owner, name, call_and_tell)


@contextlib.contextmanager
def _may_be_refused() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        if not str(error).startswith((REFUSED_BY_VLLM, REFUSED_BY_CONNECTOR)):
            raise
