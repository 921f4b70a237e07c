"""Bugs in the check of a loaded object: what the checksum covers, and when it is compared."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from conformance.refinement.twins.patching import Patch, Swap, named_patch
from kvledger.worker.memory.checksum import ALL_BITS, KeyedChecksum
from kvledger.worker.transfer.batch import Batch
from kvledger.worker.transfer.codec import check_rows, decode
from kvledger.worker.transfer.load.loads import StagedLoad
from kvledger.worker.transfer.objects import RankObjects

CHECKSUM_PATCHES: dict[str, Patch] = {}


@named_patch(CHECKSUM_PATCHES, "checksum-without-key")
def checksum_without_key() -> Iterator[Swap]:
    """The checksum does not cover the key."""
    yield RankObjects, "block_keys", lambda _self, _job, positions: [""] * len(positions)


@named_patch(CHECKSUM_PATCHES, "checksum-without-epoch")
def checksum_without_epoch() -> Iterator[Swap]:
    """The checksum covers the block hash, but not the epoch."""
    block_keys = RankObjects.block_keys
    yield RankObjects, "block_keys", lambda self, job, positions: block_keys(self, replace(job, epoch=""), positions)


@named_patch(CHECKSUM_PATCHES, "checksum-without-heads")
def checksum_without_heads() -> Iterator[Swap]:
    """Every rank numbers its heads from zero."""
    init = KeyedChecksum.__init__
    yield KeyedChecksum, "__init__", lambda self, parts: init(self, range(len(parts)))


@named_patch(CHECKSUM_PATCHES, "checksum-without-bytes")
def checksum_without_bytes() -> Iterator[Swap]:
    """A staged transfer checks only the key, as a direct transfer does."""
    yield KeyedChecksum, "_sums", lambda _self, _kv, tags: [tag ^ ALL_BITS for tag in tags]


@named_patch(CHECKSUM_PATCHES, "checked-after-use")
def checked_after_use() -> Iterator[Swap]:
    """A load fills its blocks and counts them as loaded. The check comes later, and can only remove the object."""

    def late(self: StagedLoad, *parts: Any) -> None:
        batch = Batch(*parts)
        whole = decode(batch, self.context.store.read(batch))
        self._writer.fill(batch, list(whole))
        outcome = batch.run.outcome
        outcome.prove(whole)
        result, right = outcome.result, check_rows(self.context.objects, batch, whole, settled=True)
        self.context.store.reject(batch, [position for position in whole if position not in right])
        outcome.result = result

    yield StagedLoad, "_move_batch", late
