"""An engine without a model: vLLM's real scheduler, block pool and aggregator around any connector.

Only the forward is replaced, by the arithmetic of `oracle`. Everything that a connector can see is vLLM's own: hook
order, scheduler outputs, block references, the aggregation over ranks. On the stand-in, transfers move only between
steps or where a step says so, so a run is a function of its script although the connector's threads are real. On a real
store they move when they like: nobody joins the engine's `world` then, and `rest` waits for nothing.
"""

import contextlib
import functools
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.forward_context import override_forward_context
from vllm.v1.request import Request, RequestStatus

from kvledger_conformance import stream
from kvledger_conformance.engine import compat, oracle, wrong_reads
from kvledger_conformance.engine.copies import Copies
from kvledger_conformance.engine.dma import Dma
from kvledger_conformance.engine.forward import Flight, Forward, context_of, works_of
from kvledger_conformance.engine.memory import GARBAGE, Rank
from kvledger_conformance.engine.vllm_bugs import VllmBugs
from kvledger_conformance.engine.watch import settle
from kvledger_conformance.properties import WRONG_KV, SuiteError, Violation, require
from kvledger_conformance.store.transfer import Transfer
from kvledger_conformance.store.world import World


class ForwardFailedError(RuntimeError):
    """The forward raised, as an out-of-memory error would. Up to 0.33 vLLM still runs the collecting hooks."""


class VirtualClock:
    """Seconds that pass one per step. Connectors that take a clock get this one; the others live in real time."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@dataclass
class LoadWatch:
    """One asynchronous load of one request: which ranks have yet to report it."""

    waiting: set[int]
    request: Request


@dataclass(frozen=True, slots=True)
class Put:
    """An object as a rank stored it."""

    key: str
    data: bytes
    rank: int
    weights: int


@dataclass
class Engine:
    """See the module's docstring. Built by `build_engine`."""

    shape: compat.Shape
    world: World
    clock: VirtualClock
    scheduler: Any
    ranks: list[Rank]
    aggregator: KVOutputAggregator
    hasher: Callable[[Request], list[Any]]
    note: Callable[[str], None] = lambda _text: None
    """Hears what happens, in words."""
    requests: dict[str, Request] = field(default_factory=dict)
    ended: list[tuple[str, Request]] = field(default_factory=list)
    names: dict[bytes, tuple[int, ...]] = field(default_factory=dict)
    loads: dict[str, LoadWatch] = field(default_factory=dict)
    attempts: dict[int, int] = field(default_factory=dict)
    loaded: dict[str, int] = field(default_factory=dict)
    """Tokens of the last hit in the store, by request id."""
    computed: Counter[str] = field(default_factory=Counter)
    """Tokens that were scheduled, without the places for draft tokens, by request id."""
    puts: list[Put] = field(default_factory=list)
    incarnation: dict[int, int] = field(default_factory=dict)
    found: list[Violation] = field(default_factory=list)
    for_the_end: Violation | None = None
    """A bug of vLLM that leaves no wrong bytes behind. The run goes on, and ends with it if nothing else breaks."""
    accepted: list[Request] = field(default_factory=list)
    past: frozenset[str] = frozenset()
    longest_call_s: float = math.inf
    longest_copy_s: float = math.inf
    """See `Target`."""
    rest: Callable[[], None] = settle
    """Wait until no thread of the connector has anything left to do."""
    refine: Callable[["Engine"], None] | None = None
    reset_seen: bool = False
    borrowed: bool = False
    """While the harness itself holds blocks."""
    starve: int = 0
    preemptions: int = 0
    weights: int = 0
    steps: int = 0
    weights_of: dict[int, int] = field(default_factory=dict)
    core: Any = None
    """vLLM's loop, if two steps may be in flight."""
    flights: list[Flight] = field(default_factory=list)
    """Steps whose results core has not seen, oldest first."""
    guesses: dict[int, dict[int, int]] = field(default_factory=dict)
    """Sampled tokens by request object and position, known to the ranks before core hears of them."""
    drafted: dict[int, int] = field(default_factory=dict)
    """For each cell of a draft layer, the one that stands for its prefix alone, without the next token."""
    exact_drafts: bool = False
    """Whether a loaded cell of a draft layer must also have the right next token."""
    writes_to_free: bool = False
    """Whether a forward wrote into a block that was free by then: only with two steps in flight."""
    aborting: list[str] = field(default_factory=list)
    """Aborts that arrive while the next step runs."""
    arriving: dict[str, tuple[list[int], int, int]] = field(default_factory=dict)
    """Requests that arrive while the next step runs: the arguments of `add`, by id."""
    pace: str = "late"
    lag: str = "gpu"
    late_forwards: bool = True
    """See `Target`, also for the next field."""
    plain_objects: bool = False
    odd_objects: int = 0
    """Stored objects in which the suite did not find the KV of their keys."""
    reading_back: bool = False
    follows_clock: bool = False
    """Whether the connector's time limits go by `clock`."""
    lose: Callable[[], object] | None = None
    """Empties the connector's store."""
    before_load: Callable[[], None] | None = None
    """Called once, between the next lookup that hits and its load."""
    replaced: list[str] = field(default_factory=list)
    """What the target has replaced to run here."""
    is_shut: bool = False
    launched: Callable[[Flight], None] = lambda _flight: None
    """Hears of each step before the ranks do."""
    loaded_positions: dict[int, range] = field(default_factory=dict)
    """By request object, until the request computes."""
    loaded_asynchronously: bool = False
    lost_objects: bool = False
    heard_of_a_failed_load: bool = False
    shared_a_block: bool = False
    """Whether a block has had two references at a time."""
    peer: "Engine | None" = None
    """The other engine of a pair."""
    timers: list[Callable[[], None]] = field(default_factory=list)
    """Called when time has passed."""
    step_s: float = 1.0
    """Seconds that a step takes on the clock, unless the shape has `token_s`."""

    def __post_init__(self) -> None:
        self.dma = Dma(self)
        self.vllm_bugs = VllmBugs(self.incarnation)
        self.world.on_begin.append(self._transfer_begins)
        self.world.on_commit.append(self._object_stored)
        self.world.on_read.append(self._blocks_read)
        self._watch_pool()
        self._watch_allocation()
        self._watch_admission()

    def shutdown(self) -> None:
        """End the connectors in vLLM's order: ranks first, then the scheduler side."""
        was_shut, self.is_shut = self.is_shut, True
        for rank in self.ranks:
            rank.stream.shut()
        if was_shut:
            return
        for rank in self.ranks:
            with self.world.acting_as(rank.client):
                rank.connector.shutdown()
        self.connector.shutdown()

    @property
    def connector(self) -> Any:
        """The scheduler-side connector."""
        return self.scheduler.connector

    @property
    def pool(self) -> Any:
        """vLLM's block pool."""
        return self.scheduler.kv_cache_manager.block_pool

    def tables(self) -> dict[str, list[int]]:
        """Blocks of every request that has some, of all cache groups."""
        return {r: [b for table in tables for b in table if b] for r, tables in self.tables_by_group().items()}

    def free_blocks(self) -> set[int]:
        return {block.block_id for block in self.pool.blocks if not block.ref_cnt and not block.is_null}

    def live_blocks(self) -> set[int]:
        """Blocks of the requests that have not ended."""
        requests = self.scheduler.requests
        return {b for name, table in self.tables().items() if not requests[name].is_finished() for b in table}

    def tables_by_group(self) -> dict[str, tuple[list[int], ...]]:
        """Block tables of every request; 0 is the place of a block that core has given back."""
        manager = self.scheduler.kv_cache_manager
        return {r: manager.get_block_ids(r) for r in list(self.scheduler.requests)}

    # -- watching vLLM -----------------------------------------------------

    def _watch_pool(self) -> None:
        """Count how often a block is given out: whoever holds an old count does not own the block any more."""
        take = self.pool.get_new_blocks

        def get_new_blocks(*args: Any, **kwargs: Any) -> Any:
            blocks = take(*args, **kwargs)
            for block in blocks:
                self.incarnation[block.block_id] = self.incarnation.get(block.block_id, 0) + 1
            return blocks

        self.pool.get_new_blocks = get_new_blocks

    def _watch_allocation(self) -> None:
        """Let a test say "no block is free now" to running requests, which makes vLLM preempt by its own rules.

        That lasts until a preemption, or `starve` steps: a connector may ask core to wait for blocks instead.
        """
        manager = self.scheduler.kv_cache_manager
        allocate = manager.allocate_slots

        def allocate_slots(request: Request, *args: Any, **kwargs: Any) -> Any:
            if self.starve and not self._preempted_now() and request.status is RequestStatus.RUNNING:
                return None
            return allocate(request, *args, **kwargs)

        manager.allocate_slots = allocate_slots

    def preemptions_now(self) -> int:
        """How often the requests that core knows have been preempted."""
        return sum(r.num_preemptions for r in self.scheduler.requests.values())

    def _preempted_now(self) -> bool:
        return self.preemptions_now() > self.preemptions

    def _watch_admission(self) -> None:
        """Note whose external hit core accepts: that is when a load begins."""
        tell = self.connector.update_state_after_alloc

        def update_state_after_alloc(request: Request, blocks: Any, num_external_tokens: int) -> None:
            if num_external_tokens > 0:
                self.accepted.append(request)
                self.loaded[request.request_id] = num_external_tokens
            tell(request, blocks, num_external_tokens)

        self.connector.update_state_after_alloc = update_state_after_alloc

    def breach(self, name: str, what: str, vllm_bug: str = "") -> None:
        """A property is broken: raise, unless this run looks past that property for what lies behind it."""
        if violation := self.violation(name, what, vllm_bug):
            raise violation

    def violation(self, name: str, what: str, vllm_bug: str = "") -> Violation | None:
        """The breach of a property; None if this run looks past that property."""
        if self.world.damage_was_read and name in WRONG_KV - self.past:
            name, what = "wrong-objects-refused", f"the store returned a damaged object, and {what}"
        return None if name in self.past else Violation(name, what, vllm_bug)

    # -- watching transfers (called from the connector's threads) ----------

    def report(self, name: str, what: str) -> None:
        """As `breach`, but raised by the next `check`: not in the connector's thread."""
        if violation := self.violation(name, what):
            self.found.append(violation)

    def _transfer_begins(self, transfer: Transfer) -> None:
        transfer.notes["weights"], transfer.notes["begun"] = self.weights, self.clock.now
        self.dma.begins(transfer)

    def is_given_up(self, copy: Transfer) -> bool:
        """Whether a copy out of blocks has taken so long that its connector no longer keeps the blocks for it."""
        return bool(self.clock.now >= copy.notes["begun"] + self.longest_copy_s)

    def is_unwanted(self, send: Transfer) -> bool:
        """Whether a send fills only blocks of requests that have ended, so that nobody will compute on its bytes."""
        filled = send.partner.blocks.keys() if send.partner is not None else set()
        return bool(filled) and self.peer is not None and not filled & self.peer.live_blocks()

    def _blocks_read(self, transfer: Transfer) -> None:
        transfer.notes["read"] = True

    def rank_of(self, client: str) -> int | None:
        """Rank whose handle this is, if it is one of this engine's."""
        return next((rank.index for rank in self.ranks if rank.client == client), None)

    def image(self, name: bytes, layer: int, head: int, weights: int) -> tuple[int, ...]:
        """What the block that this name stands for must hold; whatever is behind it does not matter."""
        size, state = self.shape.block_size, self.shape.is_state(layer)
        return oracle.block_image(self.names[name], size, layer, head, weights, state=state)

    def is_part(self, key: str) -> bool:
        """Whether an object is the begin of a block, which its request goes on writing."""
        name = self.name_in(key)
        return name is not None and len(self.names[name]) % self.shape.block_size > 0

    def only_saves_were_hindered(self) -> bool:
        """Whether wrong KV that comes back must have been stored so: the script has delayed a save, and no load."""
        held = {operation for _, operation, _ in self.world.reached}
        failed = self.lost_objects or any(transfer.fault for transfer in self.world.transfers)
        return bool(held) and held <= {"put", "copy_out"} and not failed and not self.plain_objects

    def name_in(self, key: str) -> bytes | None:
        """The hash of an object: of those in its key the one of most tokens."""
        key = self.world.plain_key(key)
        known = [h for h in tuple(self.names) if h.hex() in key]
        return max(known, key=lambda h: len(self.names[h]), default=None)

    def _object_stored(self, transfer: Transfer, key: str, data: bytes) -> None:
        rank = self.rank_of(transfer.client)
        if rank is None:
            return
        name, weights = self.name_in(key), transfer.notes.get("weights", self.weights)
        self.puts.append(Put(key, data, rank, weights))
        got = _images(self.world.plain_bytes(key, data), self.shape.slots)
        if name is None:
            wrong = any(c in (GARBAGE, 0) for image in got for c in image)
        else:
            wrong = True
            for layers in self.shape.groups.values():
                head = self.shape.heads_of(rank, layers[0]).start
                right = sorted(self.shape.held(rank, self.image(name, layer, head, weights)) for layer in layers)
                wrong = wrong and sorted(one[: len(right[0])] for one in got) != right
        self.odd_objects += wrong or name is None
        if wrong and self.plain_objects:
            tokens = "unknown tokens" if name is None else f"tokens {list(self.names[name])[-self.shape.block_size :]}"
            self.report("stored-bytes-right", f"{transfer.client} stored other bytes under the key of {tokens}")

    # -- a step ------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether vLLM's loop would step."""
        return bool(self.scheduler.has_requests() or self.flights)

    def step(self, *, pace: str = "late", lag: str = "gpu", fail_forward: bool = False) -> Any:
        """One turn of vLLM's loop; the step that it scheduled, if any.

        `pace`: what hooks submit to the store runs after the turn ("late"), before hooks collect ("early"), between the
        hooks and a poll ("poll"), or as soon as it can, even before the forward ("rush").
        `lag`, with two steps in flight: forwards run when core waits for
        their result ("gpu") or at once ("none"); hooks, too, run only then, on all ranks ("worker") or one ("rank0").
        """
        self.steps += 1
        self.dma.step_begins()
        self.let_time_pass(0.0 if self.shape.token_s else self.step_s)
        self.preemptions = self.preemptions_now()
        self.pace, self.lag = pace, lag
        before = self.flights[-1:]
        if self.core is None:
            self._turn(fail_forward)
        else:
            self._turn_of_two(fail_forward)
        self.note_prefixes()
        self.check()
        self.world.pause(False)
        self.rest()
        self.check()
        return self.last_output if self.flights[-1:] != before or self.core is None else None

    def let_time_pass(self, seconds: float = 1.0) -> None:
        """Time on the clock, unless a held call moves KV blocks and its connector may count it as over by then."""
        now, bound = self.clock.now + seconds, self.longest_call_s
        calls = [t for t in self.world.moving() if t.notes.get("blocks") and t.operation in ("put", "get")]
        if all(now < t.notes["begun"] + bound for t in calls):
            self.clock.now = now
        for timer in self.timers:
            timer()

    def _turn(self, fail_forward: bool) -> None:
        """As `EngineCore.step`."""
        output = self.scheduler.schedule()
        flight = self._launch(output, fail_forward)
        result = self._land(flight)
        self._drain_aborts()
        self.scheduler.update_from_output(output, result)

    def _turn_of_two(self, fail_forward: bool) -> None:
        """vLLM's own `step_with_batch_queue`."""
        self.core.fail_forward = fail_forward
        for name in self.aborting:
            self.core.aborts_queue.put([name])
        self.aborting.clear()
        self.core.step_with_batch_queue()
        self._take_arrivals()
        self.core._process_aborts_queue()  # noqa: SLF001 - what came too late for this step, the loop does between steps

    def _take_arrivals(self) -> None:
        arrivals, self.arriving = self.arriving, {}
        for name, arguments in arrivals.items():
            self.note(f"{name} arrives while a step runs")
            self.add(name, *arguments)

    def _drain_aborts(self) -> None:
        names, self.aborting = self.aborting, []
        if names:
            self.scheduler.finish_requests(names, RequestStatus.FINISHED_ABORTED)

    def launch(self, output: Any) -> Callable[[], Any]:
        """The executor of `AsyncCore`: a step is sent to the ranks; what waits for its result."""
        flight = self._launch(output, self.core.fail_forward)
        return lambda: self._land(flight)

    def _launch(self, output: Any, fail_forward: bool) -> Flight:
        self.last_output = output
        self.starve = 0 if output.preempted_req_ids else max(0, self.starve - 1)
        self._after_schedule(output)
        self.check()
        lagging = self.lag.startswith(("worker", "rank")) and self.core is not None
        metadata = [compat.metadata_for(output, 2 if lagging else len(self.ranks)) for _ in self.ranks]
        flight = Flight(
            output, metadata, works_of(output, self.scheduler.requests, self.tables_by_group()), fail_forward
        )
        for work in flight.works:
            if work.start < 0:
                where = f"{work.request.request_id} is scheduled from position {work.start}"
                raise Violation("engine-alive", f"{where}, because its hit has a negative length")
        flight.loaded = {id(w.request): self.loaded_positions.pop(id(w.request), range(0)) for w in flight.works}
        flight.incarnation = dict(self.incarnation)
        self.flights.append(flight)
        self.launched(flight)
        self.world.pause(self.pace != "rush")
        for rank in self.ranks:
            if not lagging or self.lag not in ("worker", f"rank{rank.index}"):
                self._tell(rank, flight)
        if self.lag == "none":
            self._compute(flight)
        return flight

    def _land(self, flight: Flight) -> Any:
        """Core waits for the result of a step."""
        self._take_arrivals()
        self._compute(flight)
        for index in sorted(flight.untaken):
            self._take_results(self.ranks[index], flight)
        results = [flight.result(rank) for rank in self.ranks]
        result = results[0] if len(results) == 1 else self.aggregator.aggregate(results)
        transfers = result.kv_connector_output
        wrong_reads.judge(self, flight, transfers)
        for request_id in (transfers.finished_recving or ()) if transfers is not None else ():
            self.loads.pop(request_id, None)
        self.flights.remove(flight)
        return result

    def catch_up(self) -> None:
        """Hooks and forwards of all steps in flight run now."""
        for flight in self.flights:
            self._compute(flight)
        self.world.pause(False)

    def _compute(self, flight: Flight) -> None:
        for rank in self.ranks:
            self._tell(rank, flight)
        for rank in self.ranks:
            rank.stream.run_to(flight.marks[rank.index])

    def _after_schedule(self, output: Any) -> None:
        self.computed.update(output.num_scheduled_tokens)
        self.computed.subtract({name: len(places) for name, places in output.scheduled_spec_decode_tokens.items()})
        preempted = output.preempted_req_ids or ()
        parts = [f"{r} +{n}" for r, n in output.num_scheduled_tokens.items()]
        parts += [f"{r} preempted" for r in preempted]
        accepted, self.accepted = self.accepted, []
        if accepted and self.before_load is not None:
            self.before_load()
            self.before_load = None
        for request in accepted:
            self.attempts[id(request)] = self.attempts.get(id(request), 0) + 1
            if request.status is RequestStatus.WAITING_FOR_REMOTE_KVS:
                self.loads[request.request_id] = LoadWatch({r.index for r in self.ranks}, request)
                self.loaded_asynchronously = True
                end = request.num_computed_tokens
                self.loaded_positions[id(request)] = range(end - self.loaded[request.request_id], end)
            parts.append(f"{request.request_id} loads into {self.tables()[request.request_id]}")
        self.note("schedule: " + (", ".join(parts) or "nothing"))

    def _tell(self, rank: Rank, flight: Flight) -> None:
        """The hooks of this step, and of steps before it, run on a rank, if they have not."""
        for earlier in self.flights[: self.flights.index(flight) + 1]:
            if rank.index not in earlier.told:
                earlier.told.add(rank.index)
                self._run_hooks(rank, earlier)

    def _run_hooks(self, rank: Rank, flight: Flight) -> None:
        # A synchronous load is waited for inside its hook, so nothing may be paused then, and no forward held back.
        waits = getattr(flight.output, "has_sync_kv_loads", False)
        paused = self.pace != "rush" and not waits
        self.world.pause(paused)
        if waits:
            rank.stream.run_to(rank.stream.launched)

        context = context_of(flight.works, rank, self.shape)
        ordered = Copies(in_hook=True) if self._forwards_lag else contextlib.nullcontext()

        def forward() -> None:
            if self.pace == "rush":
                self.rest()
            if flight.fail_forward:
                raise ForwardFailedError("scripted")
            self._launch_forward(rank, flight, context.attn_metadata or {})

        def before_collect() -> None:
            if self.pace == "early":
                self.world.pause(False)
            self.rest()
            self.world.pause(paused)

        with (
            compat.as_rank(rank.index, self.shape),
            self.world.acting_as(rank.client),
            compat.cpu_worker(rank.stream),
            override_forward_context(context),
            ordered,
        ):
            flight.untaken[rank.index] = rank.hooks.step(
                flight.output, flight.metadata[rank.index], forward, before_collect
            )
            if self.pace == "poll":
                self.world.pause(False)
                self.rest()
                rank.hooks.poll()
                self.world.pause(paused)
        if not rank.hooks.polls:
            self._take_results(rank, flight)

    def _take_results(self, rank: Rank, flight: Flight) -> None:
        with compat.as_rank(rank.index, self.shape), self.world.acting_as(rank.client), stream.on(rank.stream):
            transfers = flight.untaken.pop(rank.index)()
        flight.transfers[rank.index] = transfers
        self._note_load_reports(rank, transfers)

    @property
    def _forwards_lag(self) -> bool:
        return self.core is not None and self.late_forwards

    def _launch_forward(self, rank: Rank, flight: Flight, attention: dict[str, Any]) -> None:
        """Layer after layer. As in vLLM, the connector's hooks stand around each layer that has attention."""
        forward, shape = Forward(self, rank), self.shape

        def launch(work: Callable[[], None]) -> None:
            flight.marks[rank.index] = rank.stream.launch(work)
            if not self._forwards_lag:
                rank.stream.run_to(flight.marks[rank.index])

        launch(lambda: self._begin_forward(forward, flight))
        for layer in shape.places_of(rank.index) if attention else ():
            name = shape.layers[layer]
            hooked = not shape.is_state(layer) and rank.connector.has_connector_metadata()
            if hooked:
                rank.connector.wait_for_layer_load(name)
            launch(functools.partial(forward.layer, flight, layer))
            if hooked:
                rank.connector.save_kv_layer(name, rank.tensors[name], attention[name])
        launch(lambda: forward.sample(flight))

    def _begin_forward(self, forward: Forward, flight: Flight) -> None:
        rank = forward.rank
        if rank is not self.ranks[0]:  # tensor parallel: no rank has a token before all have
            self._tell(self.ranks[0], flight)
            self.ranks[0].stream.run_to(flight.marks[0])
        written = {b for work in flight.works for b in work.written(self.shape.block_size)}
        self.writes_to_free = self.writes_to_free or any(not self.pool.blocks[b].ref_cnt for b in written)
        forward.begin(flight)

    def _note_load_reports(self, rank: Rank, transfers: Any) -> None:
        for request_id in transfers.finished_recving or ():
            watch = self.loads.get(request_id)
            if watch is None or rank.index not in watch.waiting:
                what = f"rank {rank.index} reports a load of {request_id} unasked"
                self.breach("one-completion-per-load", what)
                continue
            watch.waiting.discard(rank.index)
            self.note(f"rank {rank.index}: load of {request_id} reported")
        self.heard_of_a_failed_load |= bool(transfers.invalid_block_ids or getattr(transfers, "failed_recving", None))
        if transfers.invalid_block_ids:
            self.note(f"rank {rank.index}: blocks {sorted(transfers.invalid_block_ids)} reported bad")

    # -- checks ------------------------------------------------------------

    def check(self) -> None:
        """What must hold at any moment."""
        for error in self.world.errors:
            raise SuiteError(f"{type(error).__name__}: {error}") from error
        if self.found:
            raise self.found[0]
        self.dma.check()
        owners = Counter(block for table in self.tables().values() for block in table)
        for block in self.pool.blocks:
            self.shared_a_block |= not block.is_null and block.ref_cnt > 1
            if not block.is_null and block.ref_cnt < owners[block.block_id]:
                what = f"block {block.block_id} has {block.ref_cnt} references and {owners[block.block_id]} owners"
                self.breach("references-exact", what)
        if self.refine is not None and not self.borrowed:
            self.refine(self)
        if self.world.closed_calls:
            self.breach("no-call-after-close", ", ".join(self.world.closed_calls))

    def note_prefixes(self) -> None:
        """Remember what every block hash stands for."""
        size = self.shape.unit or self.shape.block_size
        for request in self.requests.values():
            for i, h in enumerate(request.block_hashes):
                self.names.setdefault(bytes(h), tuple(request.all_token_ids[: (i + 1) * size]))

    # -- requests ----------------------------------------------------------

    def add(
        self,
        request_id: str,
        prompt: list[int],
        max_tokens: int,
        stop: int = 0,
        *,
        priority: int = 0,
        transfer: dict[str, Any] | None = None,
    ) -> Request:
        """A request arrives. `stop`: the token that would be its `stop`-th ends it, as an end-of-sequence does.

        `transfer` is its `kv_transfer_params`.
        """
        self.require_id(request_id)
        last = oracle.right_output(prompt, stop, self.weights)[-1:] if stop else []
        extra = None if transfer is None else {"kv_transfer_params": transfer}
        params = SamplingParams(
            temperature=0, max_tokens=max_tokens, ignore_eos=True, stop_token_ids=last, extra_args=extra
        )
        request = Request(request_id, prompt, params, None, priority=priority, block_hasher=self.hasher)
        if request_id in self.requests:
            self.ended.append((request_id, self.requests[request_id]))
        self.requests[request_id] = request
        self.weights_of[id(request)] = self.weights
        self.note_prefixes()
        self.scheduler.add_request(request)
        return request

    def require_id(self, request_id: str) -> None:
        """Raise `Impossible` unless a new request may have this id now."""
        require(request_id not in self.scheduler.requests, f"{request_id} is still known")
        may = request_id not in self.requests or self._may_reuse(request_id)
        require(may, f"the id {request_id} may not come back yet")

    def _may_reuse(self, request_id: str) -> bool:
        if any(request_id in flight.output.num_scheduled_tokens for flight in self.flights):
            return False
        if self.shape.reuse_ids == "later":
            return request_id not in self.scheduler.finished_req_ids
        return self.shape.reuse_ids == "at once"

    def answered(self) -> int:
        """The tokens that all requests have got."""
        return sum(request.num_output_tokens for _, request in self.all_requests())

    def all_requests(self) -> list[tuple[str, Request]]:
        """Every request of this run, those whose id was used again included."""
        return [*self.ended, *self.requests.items()]


def _images(data: bytes, block_size: int) -> list[tuple[int, ...]]:
    """Stored bytes as one tuple of cells per layer. A rest that is shorter than a layer is the connector's own, a checksum."""
    values = [int.from_bytes(data[i : i + 8], "little", signed=True) for i in range(0, len(data), 8)]
    return [tuple(values[i : i + block_size]) for i in range(0, len(values) - block_size + 1, block_size)]
