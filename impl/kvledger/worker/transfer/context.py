"""What every transfer of a rank works with."""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import repeat

from kvledger.protocol import Job, Use
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.watched_tier import WatchedTier
from kvledger.worker.transfer.load_times import LoadTimes
from kvledger.worker.transfer.locked_ledger import LockedRankLedger
from kvledger.worker.transfer.objects import RankObjects
from kvledger.worker.transfer.store.batches import StoreBatches
from kvledger.worker.transfer.store.shared import SharedReads


class GivenUpError(Exception):
    """The job was given up while it ran: it is already reported, and its blocks are no longer ours to touch."""


class NoSlotError(RuntimeError):
    """No staging memory is free; the job fails and is retried later."""

    def __init__(self, waited_s: float) -> None:
        super().__init__(
            f"no staging memory came free within {waited_s:g} s: it is all in transfers that do not end, or in quarantine "
            "after them; is the store alive? (else raise staging_bytes)"
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class RankContext:
    """All threads of a rank use this at once, so everything here is thread-safe or never changes."""

    ledger: LockedRankLedger
    objects: RankObjects
    store: StoreBatches
    store_health: Health
    shared: SharedReads
    tiers: Sequence[WatchedTier]
    faults: Faults
    clock: Callable[[], float]
    fence_timeout_s: float
    """The longest wait for the forward pass. It is below `transfer_timeout_s`, so that the fault names the right cause."""
    slot_timeout_s: float
    """The longest wait for staging memory. It is below `transfer_timeout_s`, and at most `stall_timeout_s`."""
    load_times: LoadTimes
    nan_blocks: deque[tuple[int, int]] = field(default_factory=deque)
    """For the scheduler side: each save that has found NaN, and the position of that block in the job."""
    suspect_saves: deque[tuple[int, tuple[int, ...]]] = field(default_factory=deque)
    """For the scheduler side: each save that was dropped for its suspect blocks, and their positions."""

    def below_memory(self, job: Job | Use) -> dict[object, WatchedTier]:
        """The tier of each entry of `from_disk`. A rank that lacks such a tier asks the store's memory."""
        own = {watched.tier.name: watched for watched in self.tiers}
        names = zip(job.from_disk, job.tiers or repeat("disk"), strict=False)
        return {entry: own[name] for entry, name in names if name in own}

    def check_active(self, job: Job, *, guarded: bool = False) -> None:
        """Ask before each stage of a job; see `RankLedger.proceed`.

        Raises:
            GivenUpError: the job is over already.
        """
        if not self.ledger.proceed(job.job_id, guarded=guarded):
            raise GivenUpError
