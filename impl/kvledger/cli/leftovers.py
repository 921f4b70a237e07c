"""What `kvledger clear` and `kvledger forget` say of the places from which removed objects may come back."""

import shlex
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from kvledger.cli.common import console
from kvledger.cli.stored_files import Files
from kvledger.local_store import known_disk_tiers
from kvledger.observe.store_size import capacities
from kvledger.settings.config import Settings
from kvledger.settings.storage import Storage


class Command(NamedTuple):
    """The command that removes, for the remedies."""

    verb: str
    arguments: str

    def __str__(self) -> str:
        return f"kvledger {self.verb} {self.arguments}"


def has_ssd_tier(storage: Storage) -> bool:
    """The master knows. Without its HTTP port, only the setting tells."""
    tiers = capacities(storage)
    return "disk" in tiers if tiers else storage.settings.enable_offload


def say_files(command: Command, files: Files, removed: int) -> None:
    if places := " and ".join(tier.place for tier in files.writable):
        console.print(f"{removed} files removed from {places}")
        console.print(
            "if another store shares the disk tier and has these objects in memory, its engines write them again; "
            f"stop that store, and {command.verb} once more"
        )


def staying(command: Command, read_only: Mapping[str, set[str]], *, has_ssd_tier: bool) -> Iterator[str]:
    """The places that are known to keep objects, each with its remedy."""
    if has_ssd_tier:
        yield (
            "files remain in Mooncake's SSD tier, and bring the objects back when a store or the master restarts. Stop "
            f"each store that has a disk, and run this on its host: {command} --ssd-tier-dir DIR"
        )
    for place, keys in read_only.items():
        yield (
            f"{len(keys)} files stay in the read-only disk tier {place}, and engines load them again. Replace that "
            f"directory, or run this where it can be written: {command} --disk-dir DIR"
        )


def missing(command: Command, given: Settings, files: Files) -> Iterator[str]:
    """The disk tiers that engines of the local store have used, and that the command does not find."""
    for root in files.missing:
        note = known_disk_tiers.note_of(known_disk_tiers.notes_directory(given), str(root))
        yield (
            f"an engine has used the disk tier in {root}, which is not here now. Run this where the directory is mounted: "
            f"{command} --disk-dir {shlex.quote(str(root))}. If you have deleted the directory, also delete its note {note}"
        )


def doubts(command: Command, given: Settings, files: Files) -> Iterator[str]:
    """The other places that the command cannot check, each with its remedy."""
    unlocked = [tier.place for tier in files.unlocked]
    if given.old_master:
        unlocked.append("the old store")
    for place in unlocked:
        yield (
            f"{place} has no lock, so an engine may have copied objects meanwhile. Stop the engines, and "
            f"{command.verb} once more"
        )
    if not given.uses_local_store:
        yield (
            "a master does not know the disk tiers of its engines, and an engine with disk_dir loads the objects from its "
            f"files again. Run this wherever such a disk tier is mounted, with the same master: {command} --disk-dir DIR"
        )
