"""Saves the end of a hit: the states, windows and partly filled blocks with which a later request can resume at one position.

vLLM chooses these positions, and may give the blocks away right afterwards. So each job is pinned at once, goes to the ranks
with the next plan, and is not tried again. Spec: the models `Tail` and `Answer`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from kvledger.cache.groups import Piece
from kvledger.identity.names import final_tokens
from kvledger.protocol import NO_BLOCK, Emission, Job
from kvledger.scheduler.admissions import Admissions
from kvledger.scheduler.context import Context
from kvledger.scheduler.eviction_order import EvictionOrder
from kvledger.scheduler.request_state import Admission


class _Source(NamedTuple):
    """The block from which a job reads a piece."""

    piece: Piece
    name: bytes
    block_id: int


class _Due(NamedTuple):
    job: Job
    admission: Admission
    awaited: Sequence[_Source]
    """The states that vLLM has yet to cache."""


@dataclass
class EndSaves:
    """`tables` gives a request's block tables, and `with_hints` adds a job's placement and soft pin."""

    context: Context
    admissions: Admissions
    tables: Callable[[Admission], Sequence[Sequence[int]]]
    with_hints: Callable[[Admission, Job], Job]
    order: EvictionOrder

    def __post_init__(self) -> None:
        self.plan = self.context.plan
        self.ledger = self.context.ledger
        self.blocks = self.context.blocks
        self._due: list[_Due] = []

    def save_handed(self, admission: Admission, end: int, states: Mapping[int, int], now: float) -> None:
        """`Schedule` and `Finish` of `Tail`: vLLM hands over each recurrent group's block with the state after `end` tokens."""
        sources = self._sources(admission, self.plan.end_pieces(end), states)
        # The request has computed these pieces, so the store may have evicted them. No lookup tells that of a tail.
        resumed = admission.resumed
        if resumed is not None:
            self.ledger.forget_known([source.name for source in sources if source.piece.end > resumed])
        self._emit(admission, sources, now)

    def save_cached(self, admission: Admission, end: int, now: float) -> None:
        """`Resume` of `Tail`: a state from vLLM's cache. vLLM does not hand a state over if it preempts the request there."""
        sources = self._sources(admission, self.plan.end_pieces(end), self._cached_states(admission, end))
        names = [source.name for source in sources]
        if self.ledger.known_among(names) != names and not any(map(self._is_written_again, sources)):
            self._emit(admission, sources, now)

    def _is_written_again(self, source: _Source) -> bool:
        """vLLM moves a state within a block to a copy only with its owner's next step. That step overwrites the block."""
        piece = source.piece
        if not piece.group.recurrent or piece.is_whole:
            return False
        tables = (self.blocks.tables(request_id)[piece.group.index] for request_id in self.admissions)
        return any(piece.number < len(table) and table[piece.number] == source.block_id for table in tables)

    def save_last(self, admission: Admission, end: int, first: int, now: float) -> list[Job]:
        """`Finish` of `Answer`: the state after `end` tokens, and the blocks before it that no step has saved.

        The blocks before the index `first` are left to the engine that has computed the prompt.
        """
        plan = self.plan
        frontier, _ = self.ledger.progress(admission.request_id)
        unsaved = map(plan.piece, range(max(first, frontier), plan.hit(end)))
        attention = self._sources(admission, [piece for piece in unsaved if not piece.group.slides], {})
        pieces = [piece for piece in plan.end_pieces(end) if piece.end > plan.end(first)]
        tables = self.tables(admission)
        in_tables = {p.group.index: tables[p.group.index][p.number] for p in pieces if p.group.recurrent}
        state = self._sources(admission, pieces, in_tables | self._cached_states(admission, end))
        awaited = [source for source in state if source.piece.group.recurrent and source.block_id != NO_BLOCK]
        jobs = [self._emit(admission, attention, now), self._emit(admission, state, now, awaited)]
        return [job for job in jobs if job is not None]

    def _cached_states(self, admission: Admission, end: int) -> dict[int, int]:
        block_hash = admission.request.block_hashes[end // self.plan.hash_block_size - 1]
        found = {g.index: self.blocks.find(block_hash, g.index) for g in self.plan.groups if g.recurrent}
        return {group: block_id for group, block_id in found.items() if block_id != NO_BLOCK}

    def _sources(self, admission: Admission, pieces: Sequence[Piece], states: Mapping[int, int]) -> list[_Source]:
        """The whole blocks come first, in the request's order. Empty if the request's blocks must not be shared."""
        name_of = self.context.names.of_pieces(admission.request)
        if name_of is None:
            return []
        tables = self.tables(admission)
        sources = []
        for piece in sorted(pieces, key=lambda piece: (not piece.is_whole, self.plan.index_of(piece))):
            group = piece.group
            block_id = states.get(group.index, NO_BLOCK) if group.recurrent else tables[group.index][piece.number]
            source = _Source(piece, name_of(piece), block_id)
            if not group.only_last_window or self._is_right(admission, source):  # a longer prompt needs fewer of these
                sources.append(source)
        return sources

    def _is_right(self, admission: Admission, source: _Source) -> bool:
        if not self.has_piece(admission, source.piece, source.block_id):
            return False
        if not self.plan.mixes_drafts or source.piece.group.recurrent:
            return True
        is_own = admission.first_own is not None and self.plan.index_of(source.piece) >= admission.first_own
        return is_own or self.context.confirmed.marks.has_name(source.block_id, source.name)

    def has_piece(self, admission: Admission, piece: Piece, block_id: int) -> bool:
        """Whether vLLM means this block for that piece of the request. The block's mark later tells whether the bytes came.

        Each step writes the block of a recurrent state again, so only its hash says which state the block has.
        """
        request = admission.request
        count = piece.end // self.plan.hash_block_size
        if block_id == NO_BLOCK or count > len(request.block_hashes):
            return False
        group = piece.group
        is_unread = group.only_last_window and piece.number < group.first_seen(request.num_tokens)  # contract G28
        if not group.recurrent and not is_unread and piece.end <= final_tokens(self.plan, request, admission.planned):
            return True
        return self.blocks.is_cached_as(block_id, request.block_hashes[count - 1], group.index)

    def _emit(
        self, admission: Admission, sources: Sequence[_Source], now: float, awaited: Sequence[_Source] = ()
    ) -> Job | None:
        """One job for all that the store lacks, or no job, because a hit cannot use a part."""
        known = set(self.ledger.known_among([source.name for source in sources]))
        by_name = {source.name: source for source in sources if source.name not in known}
        if not by_name or not all(one in awaited or self._is_right(admission, one) for one in by_name.values()):
            return None
        block_ids = [source.block_id for source in by_name.values()]
        job = self.ledger.emit_tail(admission.request_id, block_ids, list(by_name), now=now)
        if job is None:
            return None
        self.blocks.pin([job], whole=False)
        self.context.confirmed.emitted(job, admission.request)
        self.order.pinned(job, admission)
        saved = [by_name[name] for name in job.hashes]
        partial = [at for at, one in enumerate(saved) if not one.piece.is_whole and not one.piece.group.recurrent]
        job = replace(job, partial=tuple(partial))
        self._due.append(_Due(self.with_hints(admission, job), admission, [one for one in saved if one in awaited]))
        indices = [self.plan.index_of(source.piece) for source in saved if source.piece.is_whole]
        self.context.observer.emit_store(
            admission.request, len(indices), Emission(through=True, job=job, indices=indices)
        )
        return job

    def take(self) -> tuple[list[Job], list[Job]]:
        """`Tell`: the jobs for the ranks, and the jobs to drop. vLLM caches an answer's state only after its end (contract G32)."""
        told: list[Job] = []
        dropped: list[Job] = []
        for job, admission, awaited in self._due:
            is_right = all(self._is_right(admission, source) for source in awaited)
            (told if is_right else dropped).append(job)
        self._due = []
        return told, dropped
