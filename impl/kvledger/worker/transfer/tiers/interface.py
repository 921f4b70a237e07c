"""What loads, saves and copies may ask of a tier."""

from collections.abc import Sequence
from typing import Protocol

from kvledger.worker.transfer.batch import Batch, Sizes, Staged


class Tier(Protocol):
    """Thread-safe. Each method may hang as long as the tier does. The store raises StoreCallError, and the folder OSError."""

    is_settled: bool
    """Whether an object stays as it is while it is read. Otherwise only a sum of the rank's copy proves the object."""

    def has(self, keys: list[str]) -> list[int]:
        """For each key 1, 0, or the code of an error."""

    def read(self, batch: Batch) -> Sizes:
        """Copy each object into its row, unchecked. Returns what has arrived. Failures are noted in `batch.run`."""

    def write(self, objects: Sequence[Staged], *, keep: bool = False, owners: Sequence[str] = ()) -> list[int]:
        """For each object 0, or the code of an error. A tier may ignore the hints `keep` and `owners`."""

    def remove(self, keys: list[str]) -> None:
        """These objects must not be read again. A failure is counted, and not raised."""

    def reject(self, batch: Batch, positions: Sequence[int]) -> None:
        """What `read` gave for these positions has failed its check."""
