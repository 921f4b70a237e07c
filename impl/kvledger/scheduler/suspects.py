"""Stops serving the KV on which a request has computed NaN. Spec: the model `Suspects`.

Nothing tells which block had the NaN, or whether any had. So all that the request has read is *suspect*: it leaves the local prefix
cache and every tier, which costs one prefill. The ranks leave a note for each removed block, and so other engines drop their
cached copies instead of saving them again (`worker/transfer/suspects.py`).

A client can cause NaN at will, for example with prompt embeddings. So an engine removes each block only a few times in an hour.
"""

import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from kvledger.cache.groups import Piece
from kvledger.identity.names import named_tokens
from kvledger.protocol import NO_BLOCK, Discard, Job, Settled
from kvledger.scheduler.context import Context
from kvledger.scheduler.request_state import Admission

if TYPE_CHECKING:
    from vllm.v1.request import Request

MOST_REMOVALS, PERIOD_S = 3, 3600.0
"""A load or a copy between tiers that was running can outlive a removal, so one removal is not always enough."""
WITHHELD_S = 60.0
"""Lookups miss a removed block until this engine has saved it anew, but no longer than this."""
MOST_BLOCKS = 1 << 18
"""Above this, the oldest records go. A client needs so many blocks of prefill to get one more removal."""
REMOVED, KEPT = "suspect KV removed", "suspect KV kept"


class _Record(NamedTuple):
    """Says that this engine has dropped its suspect copy of a block."""

    since: float
    removals: int


class Suspects:
    """Decides which blocks a NaN removes, and remembers them for `PERIOD_S`.

    `forget` makes the ledger count blocks as not stored. `drop_lookups` discards the answers that waiting requests have.
    """

    has_work = False  # `discard` is taken in quiet steps, too

    def __init__(
        self, context: Context, forget: Callable[[Sequence[bytes]], None], drop_lookups: Callable[[], None]
    ) -> None:
        self._context = context
        self._forget = forget
        self._drop_lookups = drop_lookups
        self._records = OrderedDict[bytes, _Record]()
        self.withheld: dict[bytes, float] = {}
        """Until when lookups must miss each block. The removal takes a moment, and a read-only tier keeps its file."""
        self._saves_from_cache: dict[int, tuple[Job, list[object]]] = {}
        """By id: each open save that has `Job.from_cache`, and the hashes that these blocks had in the local prefix cache."""
        self.discard: list[Discard] = []
        """For the next `StepPlan.discard`."""

    # -- a request has computed NaN ----------------------------------------

    def computed_nan(self, admission: Admission) -> Sequence[bytes]:
        """`ComputesNan`: remove what this admission has hit or saved. Returns the names of the removed blocks."""
        if admission.state.had_nan:
            return ()
        admission.state.had_nan = True
        context, request = self._context, admission.request
        self._expire()
        read = {name: piece for name, piece in self._read_by(request).items() if name not in self.withheld}
        kept = {name for name in read if name in self._records and self._records[name].removals >= MOST_REMOVALS}
        removed = [name for name in read if name not in kept]
        if kept:
            meaning = (
                f"request {request.request_id!r:.80} has computed NaN on {len(kept)} blocks that were already removed "
                f"{MOST_REMOVALS} times within an hour, so they stay. If other requests fail on them, too, see "
                "docs/guides/monitoring.md#kvledgernan"
            )
            context.faults.record(KEPT, meaning, count=len(kept))
        if removed:
            context.confirmed.distrust({self._cached(request, read[name]) for name in removed} - {NO_BLOCK})
            self._remove(removed, admission.state.last_load)
            meaning = (
                f"request {request.request_id!r:.80} has computed NaN on {len(removed)} blocks, so they are removed from the "
                "local prefix cache and from every tier. The next request computes them again"
            )
            context.faults.record(REMOVED, meaning, count=len(removed), level=logging.ERROR)
        return removed

    def _read_by(self, request: "Request") -> dict[bytes, Piece]:
        """The blocks of the request's hit, and those behind the hit that are known to be stored, by name."""
        context = self._context
        if (name_of := context.names.of_pieces(request)) is None:
            return {}
        plan = context.plan.for_request(request.num_tokens)
        named = named_tokens(plan, request)
        hit = min(context.confirmed.hit_tokens(request), named)
        hit -= hit % plan.hash_block_size
        pieces = [*map(plan.piece, plan.always_seen(plan.hit(hit))), *reversed(plan.end_pieces(hit))]
        behind = map(plan.piece, range(plan.hit(hit), plan.hit(min(request.num_computed_tokens, named))))
        own = {name_of(piece): piece for piece in behind}
        stored = {name: own[name] for name in context.ledger.known_among(list(own))}
        return {name_of(piece): piece for piece in pieces} | stored

    def _cached(self, request: "Request", piece: Piece) -> int:
        block_hash = request.block_hashes[piece.end // self._context.plan.hash_block_size - 1]
        return self._context.blocks.find(block_hash, piece.group.index)

    def _remove(self, names: Sequence[bytes], load: Job | None) -> None:
        now = self._context.clock()
        for name in names:
            since, removals = self._records.get(name, (now, 0))
            self._records[name] = _Record(since, removals + 1)
        self.withheld.update(dict.fromkeys(names, now + WITHHELD_S))
        self._forget(names)
        self._drop_lookups()
        self.discard.append(Discard(tuple(names), self._context.ledger.epoch, is_suspect=True))
        if load is not None and load.forms:
            own_form, removed = self._context.keys.form, set(names)
            loaded = zip(load.hashes, load.forms, strict=True)
            if others := {name: form for name, form in loaded if name in removed and form != own_form}:
                self.discard.append(Discard(tuple(others), load.epoch, tuple(others.values())))

    def _expire(self) -> None:
        now = self._context.clock()
        for name in [name for name, until in self.withheld.items() if until <= now]:
            del self.withheld[name]
        records = self._records
        while records and (len(records) > MOST_BLOCKS or next(iter(records.values())).since + PERIOD_S <= now):
            records.popitem(last=False)

    # -- saves from the local prefix cache ---------------------------------

    def with_cached(self, job: Job, positions: Iterable[int]) -> Job:
        """`AsksForNote`: earlier requests have left the blocks at these positions, so the ranks must ask for their notes.

        A copy that is younger than a note needs no question. Otherwise write-back could never store the block again.
        """
        if self._records:
            since = self._context.clock() - PERIOD_S
            records = ((p, self._records.get(job.hashes[p])) for p in positions)
            positions = [p for p, record in records if record is None or record.since <= since]
        if not (from_cache := tuple(positions)):
            return job
        self._saves_from_cache[job.job_id] = job, list(map(self._context.blocks.cached_as, job.block_ids))
        return replace(job, from_cache=from_cache)

    def noted(self, job_id: int, positions: Sequence[int]) -> None:
        """A rank has dropped this save, because another engine has removed the blocks at these positions."""
        if job_id not in self._saves_from_cache:  # the rank has given the job up, or another rank has told it
            return
        job, hashes = self._saves_from_cache.pop(job_id)
        self._expire()
        for position in positions:
            self._records.setdefault(job.hashes[position], _Record(self._context.clock(), 0))
        # The pins are gone, so vLLM may have given a block away.
        cached_as = self._context.blocks.cached_as
        self._context.confirmed.distrust(
            {job.block_ids[p] for p in positions if hashes[p] is not None and cached_as(job.block_ids[p]) == hashes[p]}
        )

    def settled(self, settled: Settled, *, stays: bool) -> None:
        """A save is over. If its objects stay, they replace the removed ones."""
        self._saves_from_cache.pop(settled.job.job_id, None)
        if self.withheld and stays:
            bad = set(settled.bad)
            for position, name in enumerate(settled.job.hashes):
                if position not in bad:
                    self.withheld.pop(name, None)
