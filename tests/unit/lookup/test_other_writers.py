"""Blocks that the store has from engines of other tensor parallel sizes, or in format 1."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from kvledger.keys import Form, Heads, KeySpace
from kvledger.lookup.other_writers import Stretch, find_elsewhere
from kvledger.lookup.questions import Lookup

KEYS = KeySpace(namespace="n", heads=Heads(4, 2), reads_old=True)
NAMES = [bytes([i]) for i in range(4)]


def stored(*blocks: int, of: int = 2, old: bool = False, answer: int = 1) -> dict[str, int]:
    return {f"kvl{2 - old}@n.e@r{shard}of{of}@g0@{block:02}": answer for block in blocks for shard in range(of)}


def find(store: dict[str, int], keys: KeySpace = KEYS) -> tuple[Stretch, list[list[str]]]:
    """The result of a lookup, and the keys of each call after the first."""
    calls: list[list[str]] = []

    def ask(stretches: Sequence[Stretch]) -> None:
        calls.append([key for one in stretches for key in one.keys(keys)])
        assert len(calls) < 20, "the search does not end"
        for one in stretches:
            answers = (store.get(key, 0) for key in one.keys(keys))
            one.hear([[next(answers) for _ in one.names] for _ in one.shards])

    own = Stretch(Lookup(NAMES, "e", 0.0), NAMES, keys.form, range(2))
    ask([own])
    find_elsewhere([own], keys.forms(2), ask)
    return own, calls[1:]


@pytest.mark.parametrize(
    ("store", "found", "elsewhere"),
    [
        (stored(0, 2) | stored(0, 1, 2, 3, of=4), [1, 1, 1, 1], {1: (2, 4), 3: (2, 4)}),
        (stored(0, of=1) | stored(0, 1, old=True), [1, 1, 0, 0], {0: (2, 1), 1: (1, 0)}),
        (stored(0, of=4) | {"kvl2@n.e@r1of4@g0@00": 0}, [0, 0, 0, 0], {}),
        ({"kvl2@n.e@r3of4@g0@00": 1} | stored(0, old=True), [1, 0, 0, 0], {0: (1, 0)}),
        (stored(0) | stored(1, answer=-900) | stored(1, of=1), [1, -900, 0, 0], {}),
        (stored(0, answer=7), [0, 0, 0, 0], {}),
    ],
    ids=[
        "own blocks first",
        "two writers",
        "a shard is missing",
        "only the second writer is complete",
        "the store fails",
        "an odd answer",
    ],
)
def test_a_block_is_found_if_one_writer_has_all_its_shards(store, found, elsewhere):
    own, _ = find(store)
    assert (own.found, own.failed) == (found, -900 in found)
    assert own.lookup.forms == {NAMES[i]: Form(*form) for i, form in elsewhere.items()}


def test_a_miss_costs_one_key_for_each_other_writer():
    calls = find(stored(0), replace(KEYS, reads_old=False))[1]
    assert [call for call in calls if call] == [["kvl2@n.e@r0of1@g0@01", "kvl2@n.e@r3of4@g0@01"]]
    assert find({}, KeySpace(namespace="n"))[1] == []
