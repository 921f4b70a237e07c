"""Which blocks of a hit only Mooncake's SSD tier has. This is for the metrics, and never changes a hit."""

from collections.abc import Sequence
from itertools import cycle

from kvledger.keys import KeySpace
from kvledger.mooncake.client import StoreClient
from kvledger.scheduler.lookup.other_writers import Forms, KeyQuery, as_found
from kvledger.scheduler.lookup.questions import Lookup


def note_tiers(client: StoreClient, space: KeySpace, answers: Sequence[KeyQuery], forms: Forms) -> None:
    """Ask the store in one call where the found blocks lie, and set their `Place.on_ssd_tier`.

    A block counts as on disk if any of its shards is only there.
    """
    asked: list[tuple[str, bytes, Lookup]] = []
    for answer in answers:
        lookup = answer.lookup
        if lookup.keeps or lookup.done or lookup.scanning:  # no load follows
            continue
        in_store = lookup.in_store(answer.names[: answer.leading])
        for alike in as_found(lookup, in_store, forms):
            asked += [(key, name, lookup) for key, name in zip(alike.keys(space), cycle(alike.names))]
    if not asked:
        return
    try:
        codes = client.on_disk([key for key, _, _ in asked])
    except Exception:  # noqa: BLE001 - the hit stands, and the metrics show its tier as unknown
        codes = [-1] * len(asked)
    for (_, name, lookup), code in zip(asked, codes, strict=True):
        if code and lookup.place(name).on_ssd_tier is not None:
            lookup.places[name] = lookup.place(name)._replace(on_ssd_tier=True if code > 0 else None)
