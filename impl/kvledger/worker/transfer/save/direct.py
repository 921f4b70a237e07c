"""Saves whose bytes the store reads straight from KV blocks (direct mode)."""

from collections.abc import Sequence

from kvledger.protocol import Result
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.base import Transfer
from kvledger.worker.transfer.batch import JobRun
from kvledger.worker.transfer.objects import ObjectGroup
from kvledger.worker.transfer.outcome import classify_exists, classify_put
from kvledger.worker.transfer.suspects import is_refused


class DirectSave(Transfer):
    """Puts KV from the blocks themselves, and trailers from a slot."""

    touches_blocks = True

    def _move(self, run: JobRun) -> None:
        """The fence comes first: before the forward has run, a block holds its former bytes."""
        run.fence.wait(self.context.fence_timeout_s)
        if is_refused(self.context, run.job):
            run.outcome.worsen(Result.DROPPED)
            return
        if share := self.context.objects.share(run.job):
            for position, answer in zip(share, self.context.store.has([run.keys[p] for p in share]), strict=True):
                if answer != 0:
                    run.note(position, classify_exists(answer), answer)
        super()._move(run)

    def _move_batch(self, run: JobRun, group: ObjectGroup, batch: Sequence[int], slot: Slot) -> None:
        group.checksum.write(slot.rows, self.context.objects.block_keys(run.job, batch))
        pointers, sizes = group.segments([run.job.block_ids[p] for p in batch], slot)
        owners = self.context.store.calls.owners_for(run.job)
        keys, motions = [run.keys[p] for p in batch], [slot.motion] * len(batch)
        codes = self.context.store.calls.put(keys, pointers, sizes, motions, keep=run.job.keep, owners=owners)
        for position, code in zip(batch, codes, strict=True):
            run.note(position, classify_put(code), code)
