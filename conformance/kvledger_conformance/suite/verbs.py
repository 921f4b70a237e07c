"""The verbs: what can happen to an engine, one method per action. `recorder.py` performs and records them.

An action that does not exist in the state at hand raises `Impossible`; a broken property raises `Violation`, which then
carries the script and the story. `finish` ends every run: the store answers again, the engine must go idle, and what
must be true of an idle engine is checked.
"""

import itertools
import threading
import time
from collections.abc import Iterable
from contextlib import nullcontext
from typing import Any, NamedTuple

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.v1.request import RequestStatus

from kvledger_conformance.engine import compat, oracle
from kvledger_conformance.engine.engine import Engine, ForwardFailedError
from kvledger_conformance.engine.watch import settle
from kvledger_conformance.properties import require
from kvledger_conformance.store import calls
from kvledger_conformance.store.transfer import COPY_OF, Fault
from kvledger_conformance.suite import targets
from kvledger_conformance.suite.damage import damage
from kvledger_conformance.suite.recorder import Recorder
from kvledger_conformance.suite.traffic import TRAFFIC, Traffic

IDLE_STEPS = 40
"""Steps in a row that schedule nothing before an engine whose store answers counts as stuck; the quarantine of the
kvledger target (20 steps) fits in."""
STARVE_STEPS = 12
"""Steps for which running requests find no block; longer than a connector may ask core to wait (8 for kvledger)."""
MOST_STEPS = 200
"""Steps within which a request must be over, and within which a busy engine must come to its next token."""
IDLE_PAUSE_S = 0.03
"""Real time for a connector that does not follow the suite's clock, after each of the later idle steps."""
MAX_LOADS = 3
"""Loads of one request that may fail before it must be computed instead."""
RECOVERY_S = 320
"""Seconds after which a connector must use a store again that works: longer than it may leave it alone."""
AFTERWARDS = "xyz"
"""A prompt that no script has."""
SILENT_STEPS = 60
"""Steps within which requests must finish although the store says nothing."""
LOOKUP_STEPS = 6
"""Steps within which a lookup that hits has led to a load."""
NO_MOONCAKE = "only a Mooncake client fails in this way"
NOT_INTERCEPTED = 'the suite cannot reach the store\'s "{}" call (name it with setup.intercept in a target)'
NO_CLOCK = "the connector does not follow the suite's clock (use setup.follow_clock in a target)"


class Hit(NamedTuple):
    """The tokens that a request loads when it comes again with its answer."""

    name: str
    prompt: tuple[int, ...]
    answer: tuple[int, ...]
    tokens: int


class Driver(Recorder):
    """One engine under one script. Use through `driving` or `replay` of `driver.py`."""

    def __init__(self, engine: Engine, target: targets.Target) -> None:
        super().__init__(engine, target)
        self.hits: list[Hit] = []
        """What `count_hits` has found."""
        self._traffic = Traffic(engine, self.do_step)
        self._failing_loads = False
        self._refused_reset = False
        """Whether vLLM has kept blocks of before the last reset: they may be stored under no key."""
        self.recalled = 0
        """Tokens that the last `recall` loaded."""

    @property
    def busy(self) -> bool:
        """Whether an engine would step."""
        return any(engine.busy for engine in self.engines)

    @property
    def forgets_by_traffic(self) -> bool:
        """A connector without pins must see a block's reuse in a step. So may one child of a `MultiConnector`."""
        return not self.target.uses_store or self.target.class_name == "MultiConnector"

    def end(self, *, read_back: bool = False) -> None:
        """Finish the run. What was stored is read back if asked for, or if the suite could not check it at the put."""
        last = self.script[-1]["do"] if self.script else ""
        if last == "count_hits":
            return
        if last not in ("finish", "read_back"):
            self.do("finish")
        possible = not (self.dead or self.busy or "stored-bytes-right" in self.engine.past)
        if possible and last != "read_back" and (read_back or not self.engine.plain_objects):
            self.do("read_back")

    # -- requests ----------------------------------------------------------

    def do_add(
        self, name: str, blocks: str, tail: int, tokens: int, stop: int = 0, during: bool = False, priority: int = 0
    ) -> None:
        """A request arrives: `blocks` full blocks of prompt by letter, `tail` tokens more, `tokens` to generate; with
        `stop`, the token that comes as that one ends it. With `during` it arrives while the next step runs."""
        shape = self.engine.shape
        prompt = oracle.prompt_tokens(blocks, tail and tail + shape.tail_padding, shape.letter)
        require(0 < len(prompt) <= shape.max_model_len - tokens, "a prompt of no length, or too long")
        require(name not in self.engine.arriving, f"{name} is on its way")
        if not during:
            self._add(name, prompt, tokens, stop, priority)
            return
        require(self.engine.peer is None, "a proxy sends its requests between steps")
        require(compat.WORKS_DURING_STEPS, "before 0.35 vLLM takes new requests only between steps")
        require(self.engine.busy and name not in self.engine.requests, "this needs a next step and a new id")
        self.engine.arriving[name] = prompt, tokens, stop

    def do_follow(self, name: str, earlier: str, keep: int, new: int, tokens: int, priority: int = 0) -> None:
        """A request begins with `keep` tokens of an earlier request's prompt and answer. `new` tokens of its own follow."""
        before = self.engine.requests.get(earlier)
        begin = [] if before is None else list(before.all_token_ids[:keep])
        prompt = (begin + [1000 + len(self.script)] * new)[: self.engine.shape.max_model_len - tokens]
        require(prompt, "a prompt of no length")
        self._add(name, prompt, tokens, priority=priority)

    def _add(self, name: str, prompt: list[int], tokens: int, stop: int = 0, priority: int = 0) -> None:
        was_idle = not self.engine.busy
        self.expected.arrived(self.engine.add(name, prompt, tokens, stop, priority=priority), was_idle=was_idle)

    def do_abort(self, name: str, during: bool = False) -> None:
        """The user gives up: between two steps, or while the next one runs (core hears of it before its output)."""
        there = name in self.engine.scheduler.requests and not self.engine.requests[name].is_finished()
        require(there or (during and name in self.engine.arriving), f"{name} is not there")
        require(name not in self.engine.aborting, f"{name} is given up already")
        if during:
            self.engine.aborting.append(name)
        else:
            self.engine.scheduler.finish_requests(name, RequestStatus.FINISHED_ABORTED)

    # -- time --------------------------------------------------------------

    def do_step(self, pace: str = "late", lag: str = "gpu") -> None:
        """One engine step; an idle engine does not step."""
        require(self.engine.busy, "the engine is idle")
        self.engine.step(pace=pace, lag=lag)
        self._age_late()
        self._check_loads()

    def _age_late(self) -> None:
        """Copies that outlived their calls are a second older; they end by themselves, as connectors may rely on."""
        for transfer in self.world.late():
            transfer.late_s += 1
            if transfer.late_s >= self.target.late_s:
                self.world.land()
                break

    def do_wait(self, seconds: int) -> None:
        """Time passes without a step. A connector that does not go by the harness's clock notices nothing."""
        for _ in range(seconds):
            self.engine.let_time_pass()
            self._age_late()

    def do_crash(self) -> None:
        """A step whose forward raises, and ends the engine. Up to 0.33 vLLM runs the collecting hooks all the same."""
        require(self.engine.scheduler.has_requests(), "the engine is idle")
        try:
            self.engine.step(fail_forward=True, lag="none")
        except ForwardFailedError:
            self.note("the forward raised; the engine process ends soon")
        self.dead = True
        self.world.pause(False)
        self.world.release()

    def do_shutdown(self) -> None:
        """The engine ends in order, whatever is under way. A connector may wait for its transfers then."""
        self.world.hook_thread, self.dead = threading.get_ident(), True
        self.engine.shutdown()

    def do_steps(self, count: int) -> None:
        """Several steps, as long as there is work."""
        for _ in range(count):
            if not self.busy:
                return
            self.do_step()

    def do_until_running(self) -> None:
        """Steps until a request runs. A request with an asynchronous load waits for some steps first."""
        for _ in range(IDLE_STEPS):
            if self.engine.scheduler.running:
                return
            self.do_step()

    def do_until_loading(self) -> None:
        """Steps until a load begins. A connector may take some steps for its lookup."""
        before = sum(self.engine.attempts.values())
        for _ in range(LOOKUP_STEPS):
            if sum(self.engine.attempts.values()) > before or not self.busy:
                return
            self.do_step()

    def do_crowd(self, count: int) -> None:
        """Requests with long, new prompts come and go. A small store must evict for them."""
        self._traffic.crowd(count)

    def do_preempt(self) -> None:
        """The next steps find no free block for running requests, until vLLM preempts one by its own rules."""
        require(self.engine.scheduler.running and not self.engine.starve, "nothing runs")
        self.engine.starve = STARVE_STEPS

    def do_until_preempted(self) -> None:
        """Steps until core has preempted a request, as `preempt` made it want to."""

        def preemptions() -> int:  # also of a request that has ended in the same step
            return sum(request.num_preemptions for _, request in self.engine.all_requests())

        before = preemptions()
        for _ in range(STARVE_STEPS):
            self.do_step()
            if preemptions() > before:
                return

    def do_forget(self, first: bool = False) -> None:
        """Other traffic uses every free block once: the local cache forgets them, their bytes change.

        With `first`, the traffic comes before preempted requests, as if it had a higher priority.
        """
        if self.forgets_by_traffic and (self.engine.busy or self.world.moving()):
            with self._traffic.first() if first else nullcontext():
                self._traffic.take_free_blocks()
            return
        self.engine.catch_up()  # other traffic's forwards run behind those that are launched
        pool = self.engine.pool
        free = pool.get_num_free_blocks()
        require(free, "no free block")
        self.engine.borrowed = True
        blocks = pool.get_new_blocks(free)
        self.engine.check()
        for rank in self.engine.ranks:
            self.engine.dma.traffic_writes(rank.index, [b.block_id for b in blocks])
            rank.spoil([b.block_id for b in blocks])
        pool.free_blocks(blocks)
        self.engine.borrowed = False

    def do_uncache(self) -> None:
        """The local cache forgets its free blocks at once. Unlike `forget`, this takes no step and changes no byte."""
        self.engine.pool.evict_blocks(self.engine.free_blocks())

    def do_reset(self, running: bool = False, connector: bool = False) -> None:
        """`reset_prefix_cache`. With `running`, running requests are preempted and may resume in the next schedule."""
        loading = _loading(self.engine.scheduler.requests.values())
        require(not loading or (connector and not running), "vLLM cannot reset while loads are out")
        self._reset(running, connector)

    def _reset(self, running: bool, connector: bool) -> bool:
        resets = getattr(type(self.engine.connector), "reset_cache", None)
        require(not connector or resets is not KVConnectorBase_V1.reset_cache, "the connector has no reset_cache")
        waits = connector and self.target.reset_waits and self.world.held()
        require(not waits, "this connector's reset waits for its transfers, and the script holds one")
        try:
            done = self.engine.scheduler.reset_prefix_cache(reset_running_requests=running, reset_connector=connector)
        except RuntimeError as error:
            if "Failed to reset KV cache" not in str(error):
                raise
            self.note("vLLM refuses, because some block is still referenced")
            return False
        self.engine.reset_seen = self.engine.reset_seen or connector
        self._refused_reset = not done if connector else self._refused_reset
        self.note(f"reset: {done}")
        return bool(done)

    def do_new_weights(self) -> None:
        """Idle engine: caches and connector are reset and the weights change, as reinforcement learning does."""
        require(not self.engine.busy, "only between requests")
        if self._reset(running=True, connector=True):
            self.engine.weights += 1

    def do_reset_again(self) -> None:
        """The engine goes idle, and is reset as by an earlier `new_weights`. A refusal shows a pin that nobody gives back."""
        require(self.engine.weights, "no earlier reset has succeeded")
        self.do_finish()
        if not self._reset(running=True, connector=True):
            self.engine.breach("goes-idle", "the engine is idle, and refuses a reset that it has accepted before")

    # -- the store ---------------------------------------------------------

    def _reaches(self, operation: str) -> bool:
        """Whether the suite can hold and fail this call of the connector's store."""
        return self.target.uses_store or operation in self.world.intercepted

    def _gated(self, operation: str, *, call: bool) -> set[str]:
        """What waits if a script holds an operation. In place of a call that the suite cannot reach, its copy waits."""
        if operation == "save":
            return {"copy_out"} | (set() if self.target.copies_out else self._gated("put", call=True))
        reached = self._reaches(operation) if call else self.target.uses_store
        return {operation if reached else COPY_OF.get(operation, operation)}

    def do_hold(self, rank: int, operation: str, phase: str = "before", call: bool = False) -> None:
        """Calls of this rank wait at a gate. "save" stands for whatever reads the blocks: a put, or a copy before it.

        Only with `call` does an intercepted call wait. The findings of 0.8 lack it, because their copies waited.
        """
        named = "put" if operation == "save" else operation
        is_own_lookup = named == "exists" and named in self.world.intercepted and self.target.hooks_wait
        require(named in self.target.holds or is_own_lookup, f"the suite cannot hold {operation} for this connector")
        if not self.target.uses_store:
            phase = phase.replace("during", "before")
        require(rank < self.engine.shape.ranks, f"there is no rank {rank}")
        gates = {(self.engine.ranks[rank].client, one, phase) for one in self._gated(operation, call=call)}
        require(gates - self.world.gates, "held already")
        for gate in gates:
            self.world.hold(*gate)

    def do_open(self, rank: int | None = None, operation: str | None = None) -> None:
        """Open gates: of one rank, one operation, or all."""
        client = None if rank is None else f"rank{rank}"
        operations = {gate[1] for gate in self.world.gates if client in (None, gate[0])}
        if operation is not None:
            operations &= self._gated(operation, call=True) | self._gated(operation, call=False)
        require(operations, "nothing is held")
        for one in [None] if operation is None else operations:
            self.world.release(client, one)

    def do_let_pass(self) -> None:
        """The calls that wait now go on, and the next calls wait again."""
        require(self.world.gates, "nothing is held")
        self.world.let_pass()

    def do_let_one_pass(self, newest: bool = False) -> None:
        """The thread of the oldest call that waits, or of the newest, goes on. The connector's other threads keep waiting."""
        require(self.world.gates, "nothing is held")
        if waiting := self.world.held():
            self.world.let_thread_pass(waiting[-1 if newest else 0].thread)

    def do_fault(
        self,
        operation: str,
        kind: str,
        rank: int | None = None,
        code: int = -1,
        position: int | None = None,
        times: int | None = 1,
    ) -> None:
        """The next calls of an operation go wrong; see `transfer.Fault`. A get that the suite cannot reach fails by `lose`."""
        if not self._reaches(operation) and (operation, kind, position, times) == ("get", "code", None, 1):
            self.do_lose()
            return
        require(self.target.uses_store or kind in calls.FAULTS, NO_MOONCAKE)
        require(self._reaches(operation), NOT_INTERCEPTED.format(operation))
        require(len(self.world.faults) < 3, "enough faults")
        positions = None if position is None else (position,)
        client = None if rank is None else f"rank{rank}"
        self._failing_loads = self._failing_loads or operation == "get"
        self.world.add_fault(
            Fault(operation=operation, kind=kind, client=client, code=code, positions=positions, times=times)
        )

    def do_lose(self) -> None:
        """The store loses its objects between the next lookup that hits and its load."""
        empty = self.engine.lose or (self.world.objects.clear if self.target.uses_store else None)
        if empty is None and "get" in self.world.intercepted:
            self.do_fault("get", "code")
            return
        require(empty, "the suite cannot fail a load (use setup.intercept or setup.lose in a target)")

        def lose() -> None:
            self.note("the store loses its objects")
            self.engine.lost_objects = self._failing_loads = True
            if empty is not None:
                empty()

        self.engine.before_load = lose

    def do_heal(self) -> None:
        """Faults are over."""
        require(self.world.faults, "no fault")
        self.world.clear_faults()

    def do_evict(self, index: int, all_ranks: bool = False) -> None:
        """The store drops an object: of one rank, or of all."""
        plain = self.world.plain_key
        keys = sorted(self.world.objects, key=plain)
        require(keys, "nothing is stored")
        key = keys[index % len(keys)]
        name = next((h.hex() for h in self.engine.names if h.hex() in plain(key)), plain(key))
        gone = [k for k in keys if name in plain(k)] if all_ranks else [key]
        self.engine.lost_objects = True
        self.note(f"evicted {self.world.evict(gone)} object(s)")

    def do_damage(self, kind: str, index: int = 0, other: int = 0) -> None:
        """The store changes an object; see `damage.damage`."""
        require(kind in self.target.damages, "the target does not promise to notice this damage (--damage)")
        self.note(damage(self.engine, kind, index, other))

    def do_land(self) -> None:
        """Copies that outlived their calls end now."""
        require(self.world.land(), "nothing is late")

    # -- the end -----------------------------------------------------------

    def do_silent(self) -> None:
        """The store goes silent for transfers; what needs no store must go on."""
        require(self._reaches("put"), NOT_INTERCEPTED.format("put"))
        for rank in self.engine.ranks:
            self.world.hold(f"rank{rank.index}", "put", "before")
        waiting = [r for r in self.engine.scheduler.requests.values() if not r.is_finished()]
        require(waiting and not _loading(waiting), "nobody waits for computing only")
        for _ in range(SILENT_STEPS):
            require(not self.world.hook_waited, "a hook waits for the store, so a silent store stops the engine")
            if all(r.is_finished() for r in waiting):
                return
            self.engine.step()
            require(not _loading(waiting), "a load began")
        left = [r.request_id for r in waiting if not r.is_finished()]
        self.engine.breach("bounded-pins", f"{left} did not finish in {SILENT_STEPS} steps of a silent store")

    def do_go_on_failing(self) -> None:
        """The store's faults go on. A connector may retry within itself, unseen by vLLM, but it must give up in the end."""
        require(self.world.faults, "no fault")
        self.do_steps(SILENT_STEPS)
        before = len(self.world.transfers)
        self.do_steps(STARVE_STEPS)
        retries = any(t.operation == "get" and t.failed for t in self.world.transfers[before:])
        waiting = [name for name, r in self.engine.requests.items() if not (r.is_finished() or r.num_output_tokens)]
        if retries and waiting:
            what = (
                f"{waiting[0]} still waits after {SILENT_STEPS} steps, and the connector still repeats a get that fails"
            )
            self.engine.breach("bounded-retries", what)

    def _let_all_go(self) -> None:
        self.world.release()
        self.world.clear_faults()
        for engine in self.engines:
            engine.starve, engine.before_load = 0, None
        settle()
        if self.world.land():  # also of a call that was held until now
            settle()
        self.check()

    def do_finish(self) -> None:
        """The store answers again; the engine goes idle; then everything must be right."""
        self._let_all_go()
        if self.dead:
            return
        nothing = fruitless = 0
        while fruitless < MOST_STEPS and nothing <= IDLE_STEPS and self.engine.busy:
            answered = self.engine.answered()
            output = self.engine.step()
            fruitless = 0 if self.engine.answered() > answered else fruitless + 1
            nothing = 0 if output is None or output.num_scheduled_tokens else nothing + 1
            self._check_loads()
            if nothing > IDLE_STEPS // 4 and not self.engine.follows_clock:
                time.sleep(IDLE_PAUSE_S)
        if self.engine.busy:
            gave_up = any(t.fault is not None and t.fault.kind == "late" for t in self.world.transfers)
            require(self.engine.follows_clock or not gave_up, f"it may be right to wait for late bytes, and {NO_CLOCK}")
            what = f"the store answers, and the engine still steps after {nothing} steps with nothing to compute: "
            self.engine.breach("goes-idle", what + self._what_is_left())
            return
        self._check_idle()

    def do_read_back(self, brief: bool = False) -> None:
        """Each request comes again, with and without its answer, and the local cache has forgotten it.

        What the connector then loads must be right. So the suite judges a store whose keys and objects it does not know.
        With `brief`, a text is left out if another one begins with it.
        """
        self.do_finish()
        engine, texts = self.engine, {}
        for name, request in engine.all_requests():
            if not name.startswith(TRAFFIC):
                for tokens in (request.prompt_token_ids, request.all_token_ids):
                    texts[(*tokens, 1)[: engine.shape.max_model_len - 1]] = name  # the last token is never loaded
        engine.reading_back = True
        ordered = sorted(text for text in texts if len(text) > engine.shape.block_size)
        for tokens, following in itertools.zip_longest(ordered, ordered[1:], fillvalue=()):
            if brief and following[: len(tokens) - 1] == tokens[:-1] and not engine.shape.windows:
                continue
            if engine.busy or not engine.pool.get_num_free_blocks():
                break  # this run looks past goes-idle
            self.do_forget()
            engine.add(f"{texts[tokens]} again ({len(engine.requests)})", list(tokens), 1)
            self.do_finish()
        engine.reading_back = False

    def do_count_hits(self) -> None:
        """Each request comes again with its answer, and the local cache has forgotten it. `lost_hits.py` judges the result.

        The first request comes last. If the store has lost it, the store has no room, and nothing is judged.
        """
        self.do_finish()
        engine, most = self.engine, self.engine.shape.max_model_len - 1
        requests = [request for name, request in engine.all_requests() if not name.startswith(TRAFFIC)]
        requests.sort(key=lambda request: request.arrival_time)
        require(requests and not self.busy, "no request has come")
        hits: list[Hit] = []
        engine.reading_back = True
        for request in reversed(requests):
            self.do_forget()
            again = engine.add(f"{request.request_id} again ({len(hits)})", [*request.all_token_ids, 1][:most], 1)
            self.do_finish()
            texts = tuple(request.prompt_token_ids), tuple(request.output_token_ids)
            hits.append(Hit(request.request_id, *texts, engine.loaded.get(again.request_id, 0)))
        self.hits, engine.reading_back = hits[::-1], False

    def do_recall(self, blocks: str, tail: int = 1) -> None:
        """A prompt that was computed while the store worked comes out of the store, the local cache having forgotten it."""
        self._recall(blocks, tail, least=len(blocks))

    def _recall(self, blocks: str, tail: int, *, least: int) -> None:
        """The store must serve at least `least` of the prompt's letters."""
        require(not self.engine.busy, "only between requests")
        require(not self.world.faults and not self.world.gates, "the store does not work")
        self._check_references()
        require(not self._refused_reset, "vLLM kept blocks from before the reset, which nobody may store")
        require(self.engine.shape.role != "kv_producer", "a producer loads nothing")
        self.do_forget()
        name = f"recall {len(self.script)}"
        self.do_add(name, blocks, tail, tokens=1)
        self.do_steps(MOST_STEPS)
        full, prompt = len(blocks) * self.engine.shape.letter, self.engine.requests[name].num_prompt_tokens
        saved = max(0, prompt - self.engine.computed[name])  # a hit whose load fails saves nothing
        loaded = self.recalled = min(self.engine.loaded.get(name, 0), saved)
        if loaded < least * self.engine.shape.letter:
            disturbed = any(action["do"] in ("hold", "fault", "lose", "damage", "recover") for action in self.script)
            require(self.engine.follows_clock or not disturbed, f"a later retry may store the prompt, and {NO_CLOCK}")
            what = f"of {full} tokens that an earlier request computed, the next one loads {loaded}"
            self.engine.breach("store-is-used", what)

    def do_recall_answers(self, calm: str, disturbed: str) -> None:
        """Two requests of equal lengths come again with their answers. The store must have as much of one as of the other."""
        self.do_finish()
        require({calm, disturbed} <= self.engine.requests.keys(), "no such request has come")
        loaded = {}
        for name in (calm, disturbed):
            self.do_forget()
            again = f"{name} again"
            self.engine.add(again, [*self.engine.requests[name].all_token_ids, 1], 1)
            self.do_steps(MOST_STEPS)
            loaded[name] = self.engine.loaded.get(again, 0)
        if loaded[disturbed] < loaded[calm]:
            what = (
                f"{loaded[calm]} tokens of {calm} come back from the store, but only {loaded[disturbed]} of {disturbed}"
            )
            self.engine.breach("store-is-used", what)

    def do_calm(self) -> None:
        """The store works again, and has done so for a long time."""
        self.do_finish()
        if self._refused_reset:
            require(self._reset(running=True, connector=True), "vLLM refuses to reset an idle engine")
        self.do_wait(RECOVERY_S)
        self.expected.healthy = True

    def do_recover(self) -> None:
        """Whatever has happened: some time after the store works again, a new prompt is stored and comes back."""
        require(not self.dead, "the engine is dead")
        require(self.engine.shape.role != "kv_producer", "a producer loads nothing")
        require(not self.engine.shape.windows, "pools this small have no room to store all groups")
        self.do_calm()
        self.do_add(f"new {len(self.script)}", AFTERWARDS, tail=1, tokens=1)
        self.do_steps(MOST_STEPS)
        self._recall(AFTERWARDS, 1, least=self._letters_after_recovery())

    def _letters_after_recovery(self) -> int:
        """How much of the prompt `AFTERWARDS` must come back."""
        shape, letters = self.engine.shape, len(AFTERWARDS)
        spare = (shape.num_blocks - 1) * shape.block_size - shape.max_model_len
        is_direct = any(one.operation == "put" and one.notes.get("blocks") for one in self.world.transfers)
        if is_direct and spare < letters * shape.letter:
            return 1  # a store that hangs would keep these pins, so they must leave room for the longest request
        drops_the_end = shape.draft and not self.engine.exact_drafts  # as vLLM's own cache does
        return letters - drops_the_end

    def _what_is_left(self) -> str:
        requests = self.engine.scheduler.requests.values()
        left = ", ".join(f"{r.request_id} {r.status.name}" for r in requests)
        return left or "no request, but the connector has work pending"

    def _check_references(self) -> None:
        held = {b.block_id: b.ref_cnt for b in self.engine.pool.blocks if b.ref_cnt and not b.is_null}
        if held:
            self.engine.breach("goes-idle", f"the engine is idle while references are held: {held}")

    def _check_idle(self) -> None:
        self._check_references()
        lost = [r for r, w in self.engine.loads.items() if w.waiting]
        if lost:
            self.engine.breach("one-completion-per-load", f"loads never reported: {lost}")
        for name, request in self.engine.all_requests():
            self._check_output(name, request)

    def _check_output(self, name: str, request: Any) -> None:
        got = list(request.output_token_ids)
        weights = self.engine.weights_of[id(request)]
        right = oracle.right_output(list(request.prompt_token_ids), len(got), weights)
        may_fail = request.status is RequestStatus.FINISHED_ERROR and self.engine.shape.load_failures == "fail"
        complete = may_fail or request.status is RequestStatus.FINISHED_ABORTED
        stops = [i for i, token in enumerate(got, 1) if token in (request.sampling_params.stop_token_ids or ())]
        ended = len(got) == request.max_tokens or stops == [len(got)]
        if got != right or (not complete and not ended):
            self.engine.breach("outputs-right", f"{name} got {got}, right is {right}")

    def _check_loads(self) -> None:
        for name, request in self.engine.all_requests():
            loads = self.engine.attempts.get(id(request), 0)
            if self._failing_loads and loads > MAX_LOADS + request.num_preemptions:
                what = f"{name} has begun {loads} loads, and none has succeeded"
                self.engine.breach("bounded-retries", what)


def _loading(requests: Iterable[Any]) -> bool:
    return any(r.status is RequestStatus.WAITING_FOR_REMOTE_KVS for r in requests)
