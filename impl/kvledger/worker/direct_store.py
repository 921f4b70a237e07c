"""Stores whose bytes the store reads straight from KV blocks (direct mode)."""

from kvledger.mooncake.codes import is_indeterminate
from kvledger.protocol import Breaker
from kvledger.worker.context import RankContext
from kvledger.worker.outcome import classify_probe, classify_put
from kvledger.worker.transfer import Run, Transfer


class DirectStore(Transfer):
    """Puts of `batch_objects` blocks at most."""

    touches_blocks = True

    def __init__(self, context: RankContext, breaker: Breaker, batch_objects: int) -> None:
        super().__init__(context, breaker)
        self._batch_objects = batch_objects

    def _move(self, run: Run) -> None:
        """The fence comes first: a store that reads before the forward has run publishes the block's former bytes.

        A failed batch ends the job; what is left is retried as a new one.
        """
        run.fence.wait(self.context.fence_timeout_s)
        absent = self._absent(run)
        for part, batch in self._batches(run, self._batch_objects, only=absent):
            names = [run.names[p] for p in batch]
            pointers, sizes = part.layout.segments([run.job.block_ids[p] for p in batch])
            run.moving = True
            codes = self.context.put(names, pointers, sizes, keep=run.job.keep)
            run.moving = any(is_indeterminate(c) for c in codes)
            for position, code in zip(batch, codes, strict=True):
                run.note(position, classify_put(code), code)

    def _absent(self, run: Run) -> set[int]:
        """Positions whose object the store does not hold; marks the others stored."""
        share = self.context.share(run.job)
        answers = list(zip(share, self.context.exists([run.names[p] for p in share]), strict=True)) if share else []
        for position, answer in answers:
            if answer != 0:
                run.note(position, classify_probe(answer), answer)
        return {p for p, answer in answers if answer == 0}
