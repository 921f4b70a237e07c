"""The forward of one step on one rank: what it reads, computes, writes and samples, and what of that is wrong.

Inputs are those of the moment at which core scheduled the step. The bytes are those of the moment at which the forward
runs, which may be much later: two steps may be in flight.
"""

import itertools
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, Protocol

import torch
from vllm.forward_context import ForwardContext
from vllm.v1.request import Request

from kvledger_conformance.engine import compat, oracle
from kvledger_conformance.engine.dma import Dma
from kvledger_conformance.engine.hooks import Results
from kvledger_conformance.engine.memory import Rank
from kvledger_conformance.engine.vllm_bugs import FREES_UNDER_A_STEP, VllmBugs


class Host(Protocol):
    """What a forward needs of its engine."""

    shape: compat.Shape
    ranks: list[Rank]
    weights: int
    guesses: dict[int, dict[int, int]]
    attempts: dict[int, int]
    drafted: dict[int, int]
    exact_drafts: bool
    reading_back: bool
    incarnation: dict[int, int]
    dma: Dma
    vllm_bugs: VllmBugs

    def only_saves_were_hindered(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class Work:
    """One request's part in a step, as core scheduled it: positions `start` to `stop` of its tokens."""

    request: Request
    tables: tuple[tuple[int, ...], ...]
    """By cache group."""
    start: int
    stop: int
    known: tuple[int, ...]
    """Tokens that core knew then; the ones behind are sampled by steps before this one, on the rank itself."""
    samples: bool

    def written(self, block_size: int) -> set[int]:
        """Blocks that the forward writes."""
        first, last = self.start // block_size, -(-self.stop // block_size)
        return {b for table in self.tables for b in table[first:last] if b}


@dataclass(frozen=True, slots=True)
class Suspect:
    """A forward that read wrong KV: a breach (property, what), unless core throws away what came of it."""

    breach: tuple[str, str]
    blocks: frozenset[int]
    request: Request
    cell: tuple[int, int] = (0, 0)
    """The block, and the wrong value that was read there."""


@dataclass(eq=False)
class Flight:
    """One step between schedule() and update_from_output()."""

    output: Any
    metadata: list[Any]
    """By rank: each is a process with a copy of its own."""
    works: tuple[Work, ...]
    fail_forward: bool = False
    loaded: dict[int, range] = field(default_factory=dict)
    """By request object: the positions that the connector has loaded, in the first step after the load."""
    incarnation: dict[int, int] = field(default_factory=dict)
    """How often each block had been given out when the step was scheduled."""
    told: set[int] = field(default_factory=set)
    """Ranks whose hooks have run."""
    marks: dict[int, int] = field(default_factory=dict)
    """Number of its forward on each rank's stream."""
    sampled: dict[int, dict[str, list[int]]] = field(default_factory=dict)
    untaken: dict[int, Results] = field(default_factory=dict)
    """By rank. Polls add to these results until the output leaves the rank."""
    transfers: dict[int, Any] = field(default_factory=dict)
    suspects: list[Suspect] = field(default_factory=list)

    def start_of(self, request: Request) -> int:
        """The first position that the step computes for a request."""
        return next(work.start for work in self.works if work.request is request)

    def result(self, rank: Rank) -> Any:
        """What the rank's model runner answers."""
        return compat.runner_output(self.sampled[rank.index], self.transfers[rank.index])


def works_of(output: Any, requests: dict[str, Request], tables: dict[str, tuple[list[int], ...]]) -> tuple[Work, ...]:
    """The parts of a step, right after schedule(), which has advanced the requests already."""
    made = []
    for request_id, count in output.num_scheduled_tokens.items():
        request = requests[request_id]
        stop, known = request.num_computed_tokens, tuple(request.all_token_ids)
        samples = compat.samples(request)
        padding = len(
            output.scheduled_spec_decode_tokens.get(request_id, ())
        )  # places for draft tokens; all are rejected
        made.append(Work(request, tuple(map(tuple, tables[request_id])), stop - count, stop - padding, known, samples))
    return tuple(made)


def context_of(works: tuple[Work, ...], rank: Rank, shape: compat.Shape) -> ForwardContext:
    """vLLM's forward context of a step. A step that computes nothing has no attention metadata."""
    groups = [_attention(works, group, rank.index, shape) for group in range(len(shape.groups) if works else 0)]
    layers = {shape.layers[x]: groups[shape.group(x)] for x in shape.places_of(rank.index) if works}
    slots = {name: one.slot_mapping for name, one in layers.items()}
    return ForwardContext(no_compile_layers=rank.layers, attn_metadata=layers or None, slot_mapping=slots)


def _attention(works: tuple[Work, ...], group: int, rank: int, shape: compat.Shape) -> SimpleNamespace:
    """The fields that vLLM's attention backends have in common."""
    slots = [
        work.tables[group][p // shape.block_size] * shape.slots + shape.slot(p) if shape.holds(rank, p) else -1
        for work in works
        for p in range(work.start, work.stop)
    ]
    tables = [work.tables[group] for work in works]
    width = max(map(len, tables))
    return SimpleNamespace(
        num_actual_tokens=len(slots),
        slot_mapping=torch.tensor(slots),
        seq_lens=torch.tensor([work.stop for work in works]),
        query_start_loc=torch.tensor([0, *itertools.accumulate(work.stop - work.start for work in works)]),
        block_table=torch.tensor([[*table, *[0] * (width - len(table))] for table in tables]),
    )


@dataclass
class Forward:
    """Runs forwards on one rank of an engine."""

    engine: Host
    rank: Rank

    def run(self, flight: Flight) -> None:
        """The whole step."""
        self.begin(flight)
        for layer in self.engine.shape.places_of(self.rank.index):
            self.layer(flight, layer)
        self.sample(flight)

    def begin(self, flight: Flight) -> None:
        """What comes before the first layer: vLLM's own copies of blocks."""
        for source, target in getattr(flight.output, "kv_cache_block_copies", None) or ():
            for cells in self.rank.cells.values():
                cells[target] = cells[source]
        for work in flight.works:
            self._check_writes(flight, work)

    def layer(self, flight: Flight, layer: int) -> None:
        """One layer, for all requests of the step."""
        for work in flight.works:
            guesses = self.engine.guesses.setdefault(id(work.request), {})
            tokens = (*work.known, *(guesses[p] for p in range(len(work.known), work.stop)))[: work.stop]
            for head in self.engine.shape.heads_of(self.rank.index, layer):
                if self.engine.shape.is_draft(layer):
                    following = work.known[work.stop] if work.stop < len(work.known) else guesses[work.stop]
                    self._draft(flight, work, (*tokens, following), layer, head)
                    continue
                self._check_inputs(flight, work, tokens, layer, head)
                last = self._compute(work, tokens, layer, head)
                if work.samples and (self.rank.index, layer, head) == (0, 0, 0):
                    guesses[work.stop] = oracle.next_token(last)

    def sample(self, flight: Flight) -> None:
        """What comes behind the last layer: the step's tokens."""
        for work in flight.works:
            self.engine.vllm_bugs.note(self.rank, self._given_away(flight, work), FREES_UNDER_A_STEP)
        flight.sampled[self.rank.index] = {
            work.request.request_id: [self.engine.guesses[id(work.request)][work.stop]] if work.samples else []
            for work in flight.works
        }

    def _compute(self, work: Work, tokens: tuple[int, ...], layer: int, head: int) -> int:
        """Write the KV of the step's tokens. Returns the last cell."""
        shape, cells = self.engine.shape, self.rank.cells[layer, head]
        table = work.tables[shape.group(layer)]
        if shape.is_state(layer):
            return self._advance((layer, head), table, work, tokens)
        previous = oracle.seed(layer, head, self.engine.weights)
        if work.start:
            previous = self._read((layer, head), table, work.start - 1)
        for position in range(work.start, work.stop):
            previous = oracle.cell(previous, tokens[position])
            if shape.holds(self.rank.index, position):
                cells[table[position // shape.block_size], shape.slot(position)] = previous
        return previous

    def _draft(self, flight: Flight, work: Work, tokens: tuple[int, ...], layer: int, head: int) -> None:
        """A draft layer's cell includes the next token. Only loaded cells are checked: vLLM's own cache may have others.

        A cell that was computed for the right prefix with another next token costs accepted drafts, and never an answer.
        """
        shape, cells = self.engine.shape, self.rank.cells[layer, head]
        size, table = shape.block_size, work.tables[shape.group(layer)]
        prefixes = oracle.cells(tokens, layer, head, self.engine.weights)
        right = prefixes[1:]
        first = work.start + 1 - (shape.window(layer) or len(tokens))
        loaded = flight.loaded[id(work.request)]
        for position in loaded if loaded.stop == work.start else ():  # else the load has failed
            block = table[position // size]
            found = int(cells[block, shape.slot(position)])
            is_harmless = not self.engine.exact_drafts and self.engine.drafted.get(found) == prefixes[position]
            if position >= first and found != right[position] and not is_harmless:
                breach = self._wrong_input(work, tokens, position // size, block, (layer, head))
                flight.suspects.append(Suspect(breach, frozenset({block}), work.request))
                break
        for position in range(work.start, work.stop):
            cells[table[position // size], shape.slot(position)] = right[position]
            self.engine.drafted[right[position]] = prefixes[position]

    def _advance(self, place: tuple[int, int], table: tuple[int, ...], work: Work, tokens: tuple[int, ...]) -> int:
        """A state lies in the block of the last token that it has seen, and moves on into that of this step's last one."""
        size, cells = self.engine.shape.block_size, self.rank.cells[place]
        state = oracle.seed(*place, self.engine.weights)
        if work.start:
            state = int(cells[table[(work.start - 1) // size], 0])
        for token in tokens[work.start : work.stop]:
            state = oracle.cell(state, token)
        cells[table[(work.stop - 1) // size]] = state
        return state

    def _read(self, place: tuple[int, int], table: tuple[int, ...], position: int) -> int:
        """The KV of a position, which may be in the memory of a neighbour that holds the same heads."""
        shape, mine = self.engine.shape, self.rank.index
        holder = mine - mine % shape.context_ranks + position % shape.context_ranks
        block = table[position // shape.block_size]
        return int(self.engine.ranks[holder].cells[place][block, shape.slot(position)])

    def _check_inputs(self, flight: Flight, work: Work, tokens: tuple[int, ...], layer: int, head: int) -> None:
        """Whether the KV that this forward reads is the prefix's own."""
        shape, cells = self.engine.shape, self.rank.cells[layer, head]
        size, table, is_state = shape.block_size, work.tables[shape.group(layer)], shape.is_state(layer)
        right = oracle.cells(tokens[: work.start], layer, head, self.engine.weights)
        first = work.start - 1 if is_state else work.start + 1 - (shape.window(layer) or len(tokens))
        for position in range(max(0, first), work.start):
            block, slot = table[position // size], 0 if is_state else shape.slot(position)
            if shape.holds(self.rank.index, position) and int(cells[block, slot]) != right[position]:
                breach = self._wrong_input(work, tokens, position // size, block, (layer, head))
                flight.suspects.append(
                    Suspect(breach, frozenset({block}), work.request, (block, int(cells[block, slot])))
                )
                if block:  # the null block may be vLLM's fault, and must not hide the connector's
                    return

    def _wrong_input(
        self, work: Work, tokens: tuple[int, ...], index: int, block: int, place: tuple[int, int]
    ) -> tuple[str, str]:
        shape = self.engine.shape
        first = index * shape.block_size + self.rank.index % shape.context_ranks
        loaded = id(work.request) in self.engine.attempts
        old = any(
            int(self.rank.cells[place][block, 0]) == oracle.cells(tokens, *place, w)[first]
            for w in range(self.engine.weights)
        )
        name = "nothing-stale-after-reset" if old else "load-errors-complete" if loaded else "computes-on-right-bytes"
        what = f"computes on wrong KV in block {block} (its block {index}) of rank {self.rank.index}"
        why = ", which an earlier load should have filled" if loaded else ""
        if loaded and not old and (self.engine.reading_back or self.engine.only_saves_were_hindered()):
            name, why = "stored-bytes-right", ", as it came back from a store that works"
        owner = self._owner(tokens, index, block, place)
        if owner is not None:
            name, why = "computes-on-right-bytes", f": in {shape.layers[place[0]]} it holds the share of rank {owner}"
        return name, f"{work.request.request_id} {what}{why}"

    def _owner(self, tokens: tuple[int, ...], index: int, block: int, place: tuple[int, int]) -> int | None:
        """The other rank whose KV of these tokens lies in a block, if there is such a rank."""
        shape, (layer, _) = self.engine.shape, place
        found = int(self.rank.cells[place][block, 0])
        positions = slice(index * shape.block_size, (index + 1) * shape.block_size)
        for other in self.engine.ranks:
            for head in shape.heads_of(other.index, layer):
                is_foreign = (layer, head) in other.cells and (layer, head) not in self.rank.cells
                if is_foreign and found in oracle.cells(tokens, layer, head, self.engine.weights)[positions]:
                    return other.index
        return None

    def _check_writes(self, flight: Flight, work: Work) -> None:
        written = {b: flight.incarnation.get(b, 0) for b in work.written(self.engine.shape.block_size)}
        bug = FREES_UNDER_A_STEP if self._given_away(flight, work) else ""
        self.engine.dma.forward_writes(self.rank.index, written, bug)

    def _given_away(self, flight: Flight, work: Work) -> set[int]:
        """The blocks that this forward writes although vLLM has given them to another request."""
        if self.engine.shape.role != "kv_producer":  # for the other roles, vLLM keeps them until the step is over
            return set()
        written = work.written(self.engine.shape.block_size)
        return {b for b in written if self.engine.incarnation.get(b, 0) != flight.incarnation.get(b, 0)}
