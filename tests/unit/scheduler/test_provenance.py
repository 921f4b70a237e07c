"""Blocks that core's cache gives to a request are stored by it only if they hold what its names say."""

from kvledger.protocol import NO_BLOCK
from kvledger.scheduler.provenance import BlockProvenance

NAMES = [b"a1", b"b2", b"c3"]
TABLE = [5, 6, 7]


class Core:
    """Core's hashes of blocks: a new object each time that one is cached."""

    def __init__(self) -> None:
        self.hashes: dict[int, bytes] = {}
        self.cache(TABLE)

    def cache(self, block_ids: list[int]) -> None:
        for block_id in block_ids:
            self.hashes[block_id] = bytes(bytearray(b"hash"))


def made_by_first(core: Core) -> BlockProvenance:
    """The first request has computed and left all three blocks."""
    origins = BlockProvenance(core.hashes.get)
    origins.begin("first", 0)
    origins.note("first", TABLE, NAMES, 0, 3)
    origins.end("first")
    return origins


def test_a_block_is_stored_by_whoever_goes_on_as_its_maker_did():
    origins = made_by_first(Core())
    origins.begin("second", 3)
    assert list(origins.own_bytes("second", TABLE, NAMES, 0, 3)) == TABLE
    assert list(origins.own_bytes("second", TABLE, [b"a1", b"b9", b"c3"], 0, 3)) == [5, NO_BLOCK, 7]


def test_own_blocks_are_always_stored():
    origins = BlockProvenance(Core().hashes.get)
    origins.begin("r", 1)
    assert list(origins.own_bytes("r", TABLE, NAMES, 0, 3)) == [NO_BLOCK, 6, 7]
    assert list(origins.own_bytes("r", TABLE, NAMES, 1, 3)) == TABLE


def test_a_block_that_was_given_away_and_cached_again_is_nobodys():
    """Under the same hash: only the object tells."""
    core = Core()
    origins = made_by_first(core)
    core.cache([6])
    origins.begin("second", 3)
    assert list(origins.own_bytes("second", TABLE, NAMES, 0, 3)) == [5, NO_BLOCK, 7]


def test_only_what_the_request_made_is_noted_as_its_own():
    core = Core()
    origins = BlockProvenance(core.hashes.get)
    origins.begin("r", 2)
    origins.note("r", TABLE, NAMES, 0, 3)
    origins.begin("other", 3)
    assert list(origins.own_bytes("other", TABLE, NAMES, 0, 3)) == [NO_BLOCK, NO_BLOCK, 7]
