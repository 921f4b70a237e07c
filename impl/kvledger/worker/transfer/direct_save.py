"""Saves whose bytes the store reads straight from KV blocks (direct mode)."""

from collections.abc import Sequence

from kvledger.mooncake.codes import is_indeterminate
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.base import JobRun, Transfer
from kvledger.worker.transfer.context import ObjectGroup
from kvledger.worker.transfer.outcome import classify_exists, classify_put


class DirectSave(Transfer):
    """Puts KV from the blocks themselves, and trailers from a slot."""

    touches_blocks = True

    def _move(self, run: JobRun) -> None:
        """The fence comes first: before the forward has run, a block holds its former bytes."""
        run.fence.wait(self.context.fence_timeout_s)
        if share := self.context.share(run.job):
            for position, answer in zip(share, self.context.exists([run.keys[p] for p in share]), strict=True):
                if answer != 0:
                    run.note(position, classify_exists(answer), answer)
        super()._move(run)

    def _move_batch(self, run: JobRun, group: ObjectGroup, batch: Sequence[int], slot: Slot) -> None:
        group.checksum.write(slot.rows, self.context.block_keys(run.job, batch))
        pointers, sizes = group.segments([run.job.block_ids[p] for p in batch], slot)
        owners = self.context.owners_for(run.job)
        run.moving = True
        codes = self.context.put([run.keys[p] for p in batch], pointers, sizes, keep=run.job.keep, owners=owners)
        run.moving = any(is_indeterminate(c) for c in codes)
        for position, code in zip(batch, codes, strict=True):
            run.note(position, classify_put(code), code)
