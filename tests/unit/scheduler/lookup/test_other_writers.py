"""What the search for other forms costs. `test_mixtures.py` checks what it finds."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from kvledger.keys import Form, Heads, KeySpace
from kvledger.scheduler.lookup.other_writers import KeyQuery, find_elsewhere
from kvledger.scheduler.lookup.questions import Lookup, Place
from kvledger.tiers.disk.tier import DiskTier
from tests.support.database import Database

KEYS = KeySpace(namespace="n", heads=Heads(4, 2), reads_old=True)
NAMES = [bytes([i]) for i in range(4)]


def stored(*blocks: int, of: int = 2, answer: int = 1) -> dict[str, int]:
    return {f"kvl2@n.e@r{shard}of{of}@g0@{block:02}": answer for block in blocks for shard in range(of)}


def find(store: dict[str, int], keys: KeySpace = KEYS, *, scanning: bool = False) -> tuple[KeyQuery, list[list[str]]]:
    """The result of a lookup, and the keys of each call after the first."""
    calls: list[list[str]] = []

    def ask(queries: Sequence[KeyQuery]) -> None:
        calls.append([key for one in queries for key in one.keys(keys)])
        assert len(calls) < 20, "the search does not end"
        for one in queries:
            answers = (store.get(key, 0) for key in one.keys(keys))
            one.on_answer([[next(answers) for _ in one.names] for _ in one.shards])

    own = KeyQuery(Lookup(NAMES, "e", 0.0, scanning=scanning), NAMES, keys.form, range(2))
    ask([own])
    find_elsewhere([own], keys.forms(2), ask)
    return own, calls[1:]


def test_an_odd_answer_is_no_hit():
    assert find(stored(0, answer=7))[0].found == [0] * 4


@pytest.mark.parametrize("shard", [0, 1])
def test_a_block_that_one_rank_lacks_is_no_hit(shard):
    store = stored(0, 1)
    del store[f"kvl2@n.e@r{shard}of2@g0@01"]
    assert find(store)[0].found == [1, 0, 0, 0]


@pytest.mark.parametrize(
    ("own", "sign", "is_absent"),
    [([0, 0], 0, True), ([0, 1], 0, False), ([0, -1], 0, False), ([0, 0], 1, False), ([0, 0], None, False)],
    ids=["nothing", "a block", "an error", "another form", "other forms not asked"],
)
def test_blocks_are_absent_only_if_every_form_has_answered_no(own, sign, is_absent):
    lookup = Lookup(NAMES, "e", 0.0)
    signs = [] if sign is None else [KeyQuery(lookup, NAMES[:1], Form(of=1), range(1), found=[sign])]
    assert KeyQuery(lookup, NAMES[:2], KEYS.form, range(2), found=own, signs=signs).is_absent == is_absent


def test_a_miss_costs_one_key_for_each_other_writer():
    calls = find(stored(0), replace(KEYS, reads_old=False))[1]
    assert [call for call in calls if call] == [["kvl2@n.e@r0of1@g0@01", "kvl2@n.e@r3of4@g0@01"]]
    assert find({}, KeySpace(namespace="n"))[1] == []


def test_a_scan_asks_each_other_writer_once_for_the_last_shard_of_all_blocks():
    own, calls = find(stored(0) | stored(2, of=4), replace(KEYS, reads_old=False), scanning=True)
    assert own.found == [1, 0, 1, 0]
    assert calls == [[f"kvl2@n.e@{shard}@g0@{block:02}" for shard in ("r0of1", "r3of4") for block in range(4)]]


def test_the_last_answer_about_a_block_says_where_it_is(tmp_path):
    tier = DiskTier(tmp_path)
    lookup = Lookup(NAMES, "e", 0.0, places=dict.fromkeys([NAMES[0], NAMES[2]], Place(tier=tier)))
    query = KeyQuery(lookup, NAMES[:2], Form(of=1), range(1))
    query.on_answer([[1, 0]])
    query.add(tier, [1])
    for name in query.names:
        query.note(name)
    assert [name for name in NAMES if lookup.place(name).tier] == NAMES[1:3]


@pytest.mark.parametrize(("is_writable", "found"), [(True, [1, 1, 0, 0]), (False, [1, 1, 0, -900])])
def test_a_failed_answer_becomes_a_miss_only_if_a_save_can_reach_the_tier(tmp_path, is_writable, found):
    query = KeyQuery(Lookup(NAMES, "e", 0.0), NAMES, Form(), range(1))
    query.on_answer([[1, -900, 0, -900]])
    query.add(Database(tmp_path / "tier", is_writable=is_writable), [1])
    assert query.found == found


def test_a_whole_hit_asks_no_other_writer():
    assert find(stored(0, 1, 2, 3))[1] == []
