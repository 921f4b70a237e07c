"""Which blocks of a hit only Mooncake's SSD tier has. This is for the metrics, and never changes a hit."""

from collections.abc import Sequence
from itertools import cycle

from kvledger.keys import KeySpace
from kvledger.mooncake.client import StoreClient
from kvledger.scheduler.lookup.other_writers import Forms, KeyQuery, as_found
from kvledger.scheduler.lookup.questions import Lookup


def note_tiers(client: StoreClient, space: KeySpace, answers: Sequence[KeyQuery], forms: Forms) -> None:
    """Ask the store in one call where the found blocks lie, and fill each lookup's `on_disk`.

    A block counts as on disk if any of its shards is only there.
    """
    asked: list[tuple[str, bytes, Lookup]] = []
    for answer in answers:
        lookup = answer.lookup
        if lookup.keeps or lookup.done or lookup.scanning:  # no load follows
            continue
        in_store = [name for name in answer.names[: answer.leading] if name not in lookup.in_folder]
        for alike in as_found(lookup, in_store, forms):
            asked += [(key, name, lookup) for key, name in zip(alike.keys(space), cycle(alike.names))]
    if not asked:
        return
    try:
        places = client.on_disk([key for key, _, _ in asked])
    except Exception:  # noqa: BLE001 - the hit stands, and the metrics show its tier as unknown
        places = [-1] * len(asked)
    for (_, name, lookup), place in zip(asked, places, strict=True):
        if place < 0:
            lookup.on_disk = None
        elif place and lookup.on_disk is not None:
            lookup.on_disk.add(name)


def tokens_on_disk(lookup: Lookup, names: Sequence[bytes], tokens: int) -> int | None:
    """How many of a load's `tokens` come from the disk, by the share of its blocks there. None if the store did not say."""
    if lookup.on_disk is None:
        return None
    on_disk = lookup.on_disk | lookup.in_folder
    return tokens * len(on_disk.intersection(names)) // len(names) if on_disk else 0
