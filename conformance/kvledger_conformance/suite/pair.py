"""The verbs of a pair: a prefiller, a decoder, the proxy in front of them and the link between them.

A verb that can concern either engine has a `side`. Steps are short here, so a lease ends only if a script lets time pass.
"""

import time
from collections.abc import Callable

from vllm.v1.request import RequestStatus

from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.engine.forward import Flight
from kvledger_conformance.engine.watch import settle
from kvledger_conformance.link.link import NOTICES
from kvledger_conformance.properties import require
from kvledger_conformance.store.transfer import Fault
from kvledger_conformance.suite import targets
from kvledger_conformance.suite.proxy import DECODER, PREFILLER, Handover, Handovers
from kvledger_conformance.suite.setup import Setup
from kvledger_conformance.suite.traffic import TRAFFIC
from kvledger_conformance.suite.verbs import IDLE_PAUSE_S, IDLE_STEPS, MOST_STEPS, NO_CLOCK, Driver

LINK_CALLS = ("connect", "receive")
STEP_S = 0.05
POLLING_S = 1.0
"""vLLM polls for transfers so long after a step."""
WAIT_STEP_S, WAIT_STEPS = 4.0, 40
"""A wait has steps of this length, or this many steps if it is long. Heartbeats must not fall between two of them."""
PROMPT_STEPS = 10
"""Steps without progress after which only a time limit can still end a wait."""
QUIET_S = (*[STEP_S] * PROMPT_STEPS, *[WAIT_STEP_S] * 10, *[15.0] * 80)
"""The lengths of steps without progress, at the end of a run. Together they outlast any lease: 20 minutes."""
MISHAPS = ("fault", "lose", "evict", "damage", "wait", "reset")
"""Actions after which a handover may fail, and blocks may wait for the end of their lease."""


class PairDriver(Driver):
    """Two engines under one script. `engine` is the decoder."""

    def __init__(self, decoder: Engine, prefiller: Engine, target: targets.Target, setup: Setup) -> None:
        super().__init__(decoder, target)
        self.prefiller, self.link = prefiller, setup.link
        self.engines = (prefiller, decoder)
        self._sides = {DECODER: Driver(decoder, target), PREFILLER: Driver(prefiller, target)}
        self._stalled: set[str] = set()
        self._started: set[int] = set()
        """The request objects that the decoder has scheduled."""
        for side, driver in self._sides.items():
            driver.engine.note, driver.engine.step_s = self._notes_of(side), 0.0
        self.proxy = Handovers(setup.proxy, {PREFILLER: prefiller, DECODER: decoder}, self.note)
        decoder.launched = self._decoder_launched

    def _notes_of(self, side: str) -> Callable[[str], None]:
        return lambda text: self.note(f"{side}: {text}")

    def _on(self, side: str) -> Driver:
        require(side in self._sides, f"side is {side!r}; use {PREFILLER} or {DECODER}")
        return self._sides[side]

    def _running(self, side: str) -> Driver:
        require(side not in self._stalled, f"the {side} is stalled")
        return self._on(side)

    @property
    def had_a_mishap(self) -> bool:
        """Whether the script has done something that a handover cannot be expected to survive."""
        return any(one["do"] in MISHAPS or one.get("how") in ("lost", "refused") for one in self.script)

    def _after_action(self) -> None:
        self.proxy.send()
        super()._after_action()

    # -- requests ----------------------------------------------------------

    def _add(self, name: str, prompt: list[int], tokens: int, stop: int = 0, priority: int = 0) -> None:
        self.proxy.add(name, prompt, tokens, stop, priority)
        self.proxy.send()

    def do_add_directly(self, side: str, tokens: int) -> None:
        """A short request reaches one engine without the proxy, and that engine answers it alone."""
        engine = self._on(side).engine
        number = len(engine.requests)
        engine.add(f"{TRAFFIC} {number}", [1000 + number] * engine.shape.block_size, tokens)

    def _handover(self, name: str) -> Handover:
        found = self.proxy.named(name)
        require(found, f"{name} is not there")
        return found  # type: ignore[return-value]

    def do_abort(self, name: str, during: bool = False, side: str = "") -> None:
        """The client gives up. With `side`, only that engine hears of it for now."""
        one, sides = self._handover(name), [side] if side else [PREFILLER, DECODER]
        require(any(one.is_running(each) or each in one.unsent for each in sides), f"{name} is not there")
        for each in sides:
            self.proxy.abort(one, each, during=during)

    def do_reject(self, name: str) -> None:
        """The decoder's server refuses a request that the proxy has delayed, as it does with one that is too long."""
        self.proxy.reject(self._handover(name))

    def do_delay(self, side: str) -> None:
        """The proxy sends this engine nothing, until `resume`."""
        require(side in self._sides.keys() - self.proxy.delayed, "delayed already")
        self.proxy.delayed.add(side)

    def do_stall(self, side: str) -> None:
        """This engine takes no step, until `resume`."""
        self._running(side)
        self._stalled.add(side)

    def do_resume(self) -> None:
        """The proxy and both engines go on."""
        require(self._stalled or self.proxy.delayed, "nothing is stalled or delayed")
        self._stalled.clear()
        self.proxy.delayed.clear()

    # -- time --------------------------------------------------------------

    def do_step(self, pace: str = "late", lag: str = "gpu") -> None:
        """One step of each engine that has work. The decoder sees the prefiller's answers only in its next step."""
        require(self.busy, "both engines are idle")
        self._step(STEP_S, pace, lag)

    def _step(self, seconds: float, pace: str = "late", lag: str = "gpu") -> None:
        self.engine.let_time_pass(seconds)
        for side, driver in self._sides.items():
            if side in self._stalled:
                for rank in driver.engine.ranks:
                    rank.hooks.has_stalled |= seconds >= POLLING_S
            elif driver.engine.busy:
                driver.do_step(pace, lag)
                self.check()
        self.proxy.send()
        self._check_loads()

    def do_wait(self, seconds: int) -> None:
        """Time passes, and the engines that have work go on stepping."""
        steps = min(WAIT_STEPS, max(1, int(seconds / WAIT_STEP_S)))
        forsaken = [one for one in self.proxy.all if one.was_prefilled and not one.is_awaited]
        for _ in range(steps):
            self._step(seconds / steps)
        if seconds > self.target.longest_lease_s and self.engine.follows_clock and PREFILLER not in self._stalled:
            self._check_leases(forsaken, seconds)

    def _check_leases(self, forsaken: list[Handover], seconds: int) -> None:
        """The blocks of a request that nobody waits for are free after its lease, whatever other requests do."""
        tables, moving = self.prefiller.tables(), self.world.moving()
        in_use = {block for one in moving if self.prefiller.rank_of(one.client) is not None for block in one.blocks}
        for one in forsaken:
            request = one.sent[PREFILLER]
            is_kept = self.prefiller.scheduler.requests.get(request.request_id) is request
            is_known = DECODER in one.sent and one.name in self.engine.scheduler.requests
            if is_kept and not is_known and not in_use.intersection(tables[request.request_id]):
                what = f"nobody has waited for {one.name} for {seconds} s, and the prefiller still keeps its blocks"
                self.engine.breach("goes-idle", what)

    def do_until_prefilled(self) -> None:
        """Steps until the prefiller has answered another request."""
        before = sum(one.was_prefilled for one in self.proxy.all)
        self._until(lambda: sum(one.was_prefilled for one in self.proxy.all) > before)

    def do_until_held(self) -> None:
        """Steps until one more call waits where the script holds it."""
        before = len(self.world.held())
        self._until(lambda: len(self.world.held()) > before)

    def _until(self, happened: Callable[[], bool]) -> None:
        for _ in range(IDLE_STEPS):
            if happened() or not self.busy:
                return
            self.do_step()

    # -- one engine --------------------------------------------------------

    def do_preempt(self, side: str = DECODER) -> None:
        self._on(side).do_preempt()

    def do_until_preempted(self, side: str = DECODER) -> None:
        self._running(side).do_until_preempted()

    def do_forget(self, first: bool = False, side: str = DECODER) -> None:
        self._running(side).do_forget(first)

    def do_uncache(self, side: str = DECODER) -> None:
        self._on(side).do_uncache()

    def do_reset(self, running: bool = False, connector: bool = False, side: str = DECODER) -> None:
        self._running(side).do_reset(running, connector)

    # -- the link ----------------------------------------------------------

    def do_hold(
        self, rank: int, operation: str, phase: str = "before", call: bool = False, side: str = DECODER
    ) -> None:
        """Also holds the link's calls, whichever engine makes them: "connect", and "receive" by the decoder's rank."""
        if operation not in LINK_CALLS:
            self._on(side).do_hold(rank, operation, phase, call)
            return
        gate = f"rank{rank}", operation, phase
        require(rank < self.engine.shape.ranks and gate not in self.world.gates, "held already")
        self.world.hold(*gate)

    def do_fault(
        self,
        operation: str,
        kind: str,
        rank: int | None = None,
        code: int = -1,
        position: int | None = None,
        times: int | None = 1,
    ) -> None:
        """A receive can fail at once ("raise"), halfway ("code") or at its end ("raise_after")."""
        if operation not in LINK_CALLS:
            super().do_fault(operation, kind, rank, code, position, times)
            return
        require(len(self.world.faults) < 3, "enough faults")
        self._failing_loads = True
        self.world.add_fault(Fault(operation, kind, None if rank is None else f"rank{rank}", times=times))

    def do_notices(self, how: str) -> None:
        """From now on the engines' notices to each other "wait", are "lost" or "refused", or "arrive" again."""
        require(how in NOTICES and how != self.link.notices, f"how is {how!r}; use another of {', '.join(NOTICES)}")
        self.link.treat_notices(how)

    # -- the end -----------------------------------------------------------

    def do_finish(self) -> None:
        """Everything works again; both engines go idle; then everything must be right."""
        self._stalled.clear()
        self.proxy.delayed.clear()
        self.link.treat_notices("arrive")
        self._let_all_go()
        quiet = 0
        for _ in range((MOST_STEPS + len(QUIET_S)) * (1 + len(self.proxy.all))):
            self.proxy.give_up_orphans()
            self.proxy.send()
            if not self.busy or quiet == len(QUIET_S):
                break
            if quiet == PROMPT_STEPS:
                self._only_time_can_help()
            before = self._progress()
            self._step(QUIET_S[quiet])
            quiet = quiet + 1 if self._progress() == before else 0
            if quiet > PROMPT_STEPS // 2 and not self.engine.follows_clock:
                time.sleep(IDLE_PAUSE_S)
        if self.busy:
            self.engine.breach("goes-idle", f"the link works, and 20 minutes later {self._what_is_left()}")
            return
        settle()
        self._check_idle()

    def _progress(self) -> list[tuple[int, int, int]]:
        return [(e.computed.total(), len(e.scheduler.requests), sum(e.attempts.values())) for e in self.engines]

    def _only_time_can_help(self) -> None:
        """That is right after a mishap, and for a request of which one engine has never heard. Others may wait behind it."""
        kept = [one for one in self.proxy.all if one.sent.get(PREFILLER) in self.prefiller.scheduler.requests.values()]
        is_stranded = any(one.was_prefilled and DECODER in one.sent and not one.is_awaited for one in kept)
        is_unheard_of = any(DECODER not in one.sent for one in kept) or any(
            PREFILLER not in one.sent and DECODER in one.sent for one in self.proxy.all
        )
        if not self.had_a_mishap and (is_stranded or not is_unheard_of):
            what = f"nothing has failed, and yet {self._what_is_left()}; only a time limit can end this"
            self.engine.breach("goes-idle", what)
        require(self.engine.follows_clock, f"it may be right to wait for a time limit, and {NO_CLOCK}")

    def _what_is_left(self) -> str:
        left = (f"the {side} has {one._what_is_left()}" for side, one in self._sides.items() if one.engine.busy)  # noqa: SLF001
        return ", and ".join(left)

    def _check_idle(self) -> None:
        for driver in self._sides.values():
            driver._check_idle()  # noqa: SLF001
        for one in self.proxy.all:
            has_failed = DECODER in one.sent and one.sent[DECODER].status is RequestStatus.FINISHED_ERROR
            if has_failed and one.was_prefilled and not self.had_a_mishap:
                self.engine.breach("outputs-right", f"{one.name} has ended with an error, although nothing has failed")

    def _decoder_launched(self, flight: Flight) -> None:
        """A handover that nothing has disturbed leaves the decoder at most the prompt's last block to compute."""
        size = self.engine.shape.block_size
        for work in flight.works:
            one = self.proxy.named(work.request.request_id)
            if one is None or id(work.request) in self._started:
                continue
            self._started.add(id(work.request))
            if one.was_prefilled and not self.had_a_mishap and work.start < (len(one.prompt) - 1) // size * size:
                what = f"the prefiller has computed {len(one.prompt)} tokens of {one.name}, and the decoder gets {work.start}"
                self.engine.breach("store-is-used", what)

    def do_read_back(self, brief: bool = False) -> None:
        """Each prompt comes again, and meets what the run has left in vLLM's caches. With a store, it comes once more without."""
        del brief  # all prompts come at once
        self.do_finish()
        prompts = {tuple(one.prompt): one.name for one in self.proxy.all}
        for forgets in (False, True) if self.target.uses_store or self.target.intercepts else (False,):
            if self.busy or not all(engine.pool.get_num_free_blocks() for engine in self.engines):
                return  # this run looks past goes-idle
            for driver in self._sides.values() if forgets else ():
                driver.do_forget()
            for prompt, name in prompts.items():
                self._add(f"{name} again ({len(self.proxy.all)})", list(prompt), 1)
            self.do_finish()
