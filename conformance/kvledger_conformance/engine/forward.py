"""The forward of one step on one rank: what it reads, computes, writes and samples, and what of that is wrong.

Inputs are those of the moment at which core scheduled the step. The bytes are those of the moment at which the forward
runs, which may be much later: two steps may be in flight.
"""

from dataclasses import dataclass, field
from typing import Any, Protocol

from vllm.v1.request import Request

from kvledger_conformance.engine import compat, oracle
from kvledger_conformance.engine.hooks import Results
from kvledger_conformance.engine.memory import Rank
from kvledger_conformance.store.world import World


class Host(Protocol):
    """What a forward needs of its engine."""

    shape: compat.Shape
    world: World
    ranks: list[Rank]
    weights: int
    guesses: dict[int, dict[int, int]]
    attempts: dict[int, int]

    def is_part(self, key: str) -> bool: ...
    def rank_of(self, client: str) -> int | None: ...
    def breach(self, name: str, what: str) -> None: ...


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


@dataclass(eq=False)
class Flight:
    """One step between schedule() and update_from_output()."""

    output: Any
    metadata: Any
    works: tuple[Work, ...]
    fail_forward: bool = False
    told: set[int] = field(default_factory=set)
    """Ranks whose hooks have run."""
    marks: dict[int, int] = field(default_factory=dict)
    """Number of its forward on each rank's stream."""
    sampled: dict[int, dict[str, list[int]]] = field(default_factory=dict)
    untaken: dict[int, Results] = field(default_factory=dict)
    """By rank. Polls add to these results until the output leaves the rank."""
    transfers: dict[int, Any] = field(default_factory=dict)
    suspects: list[Suspect] = field(default_factory=list)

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
        made.append(Work(request, tuple(map(tuple, tables[request_id])), stop - count, stop, known, samples))
    return tuple(made)


@dataclass
class Forward:
    """Runs forwards on one rank of an engine."""

    engine: Host
    rank: Rank

    def run(self, flight: Flight) -> None:
        """The whole step."""
        sampled = flight.sampled.setdefault(self.rank.index, {})
        for source, target in getattr(flight.output, "kv_cache_block_copies", None) or ():
            for memory in self.rank.tensors.values():
                memory[target] = memory[source]
        for work in flight.works:
            guesses = self.engine.guesses.setdefault(id(work.request), {})
            tokens = (*work.known, *(guesses[p] for p in range(len(work.known), work.stop)))[: work.stop]
            self._check_inputs(flight, work, tokens)
            self._check_writes(work)
            last = self._compute(work, tokens)
            if work.samples and self.rank.index == 0:
                guesses[work.stop] = oracle.next_token(last)
            sampled[work.request.request_id] = [guesses[work.stop]] if work.samples else []

    def _compute(self, work: Work, tokens: tuple[int, ...]) -> int:
        shape, last = self.engine.shape, 0
        size = shape.block_size
        for (layer, head), cells in self.rank.cells.items():
            table = work.tables[shape.group(layer)]
            if shape.is_state(layer):
                self._advance((layer, head), table, work, tokens)
                continue
            previous = oracle.seed(layer, head, self.engine.weights)
            if work.start:
                previous = self._read((layer, head), table, work.start - 1)
            for position in range(work.start, work.stop):
                previous = oracle.cell(previous, tokens[position])
                if shape.holds(self.rank.index, position):
                    cells[table[position // size], shape.slot(position)] = previous
            last = previous if (layer, head) == (0, 0) else last
        return last

    def _advance(self, place: tuple[int, int], table: tuple[int, ...], work: Work, tokens: tuple[int, ...]) -> None:
        """A state lies in the block of the last token that it has seen, and moves on into that of this step's last one."""
        size, cells = self.engine.shape.block_size, self.rank.cells[place]
        state = oracle.seed(*place, self.engine.weights)
        if work.start:
            state = int(cells[table[(work.start - 1) // size], 0])
        for token in tokens[work.start : work.stop]:
            state = oracle.cell(state, token)
        cells[table[(work.stop - 1) // size], 0] = state

    def _read(self, place: tuple[int, int], table: tuple[int, ...], position: int) -> int:
        """The KV of a position, which may be in the memory of a neighbour that holds the same heads."""
        shape, mine = self.engine.shape, self.rank.index
        holder = mine - mine % shape.context_ranks + position % shape.context_ranks
        block = table[position // shape.block_size]
        return int(self.engine.ranks[holder].cells[place][block, shape.slot(position)])

    def _check_inputs(self, flight: Flight, work: Work, tokens: tuple[int, ...]) -> None:
        """Whether the KV that this forward reads is the prefix's own."""
        shape = self.engine.shape
        size = shape.block_size
        for (layer, head), cells in self.rank.cells.items():
            right = oracle.cells(tokens[: work.start], layer, head, self.engine.weights)
            first, table = (
                max(0, work.start + 1 - (shape.window(layer) or len(tokens))),
                work.tables[shape.group(layer)],
            )
            is_state = shape.is_state(layer)
            for position in range(max(0, work.start - 1) if is_state else first, work.start):
                block, slot = table[position // size], 0 if is_state else shape.slot(position)
                if not shape.holds(self.rank.index, position) or int(cells[block, slot]) == right[position]:
                    continue
                breach = self._wrong_input(work, tokens, position // size, block, (layer, head))
                flight.suspects.append(Suspect(breach, frozenset({block}), work.request))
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
        return name, f"{work.request.request_id} {what}{why}"

    def _check_writes(self, work: Work) -> None:
        written = work.written(self.engine.shape.block_size)
        for transfer in self.engine.world.moving():
            if self.engine.shape.unit and any(map(self.engine.is_part, transfer.keys)):
                continue
            touched = written & set(transfer.notes.get("blocks", ()))
            if touched and self.engine.rank_of(transfer.client) == self.rank.index:
                self.engine.breach("no-write-under-dma", f"the forward writes {sorted(touched)} under {transfer}")
