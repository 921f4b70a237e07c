"""Copies objects between the store's memory and the folder. No KV block takes part.

Each object is checked on its way, so a damaged object never reaches the other tier. Model: `DiskTier`.
"""

import time
from collections.abc import Sequence

from kvledger.mooncake.codes import is_no_space
from kvledger.worker.transfer.batch import Batch, Sizes, Staged
from kvledger.worker.transfer.codec import check_stored
from kvledger.worker.transfer.objects import RankObjects
from kvledger.worker.transfer.tiers.interface import Tier

PAUSES_S = (0.0, 0.01, 0.03, 0.1)
"""Before each try of a write. A full store makes room within milliseconds after it has refused an object."""


def read_checked(objects: RankObjects, source: Tier, batch: Batch) -> Sizes:
    """The objects that have arrived and are right. The source hears of the wrong objects."""
    arrived = source.read(batch)
    right = check_stored(objects, batch, arrived, settled=source.is_settled)
    source.reject(batch, [position for position in arrived if position not in right])
    return right


def copy(objects: RankObjects, sources: Sequence[Tier], target: Tier, owners: Sequence[str], batch: Batch) -> None:
    """Each source is asked for what the sources before it have not given."""
    for source in sources:
        right = read_checked(objects, source, batch)
        _write(target, batch.staged(right), owners)
        left = [position for position in batch.positions if position not in right]
        if not left or batch.slot.motion.goes_on:
            return
        batch = batch.only(left)


def _write(target: Tier, staged: Sequence[Staged], owners: Sequence[str]) -> None:
    for pause_s in PAUSES_S:
        if not staged:
            return
        time.sleep(pause_s)
        codes = target.write(staged, owners=owners)
        staged = [
            one for one, code in zip(staged, codes, strict=True) if is_no_space(code) and not one.slot.motion.goes_on
        ]
