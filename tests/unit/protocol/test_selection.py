"""The two ways to choose blocks agree."""

import itertools

import pytest

from kvledger.protocol import NO_BLOCK, PinTable
from kvledger.protocol.selection import KNOWN_HASHES, STRETCH, Decline, Selection
from kvledger.protocol.tracker import Tracker

NAMES = [b"before", b"a", b"b", b"c", b"behind"]


def outcome(states: tuple[str, ...], retry: dict[int, float]) -> tuple[object, ...]:
    selection = Selection(PinTable(3), max_store_attempts=1, retry_backoff_s=2.0, outage_pause_s=5.0)
    named = dict(zip(NAMES, ("new", *states, "new"), strict=True))
    selection.known.add(name for name in NAMES if "known" in named[name])
    selection.storing.update(name for name in NAMES if "storing" in named[name])
    table = [NO_BLOCK if "gone" in named[name] else block for block, name in enumerate(NAMES, 10)]
    tracker = Tracker(1, frontier=1, retry=retry)
    chosen = selection.choose(tracker, 4, table, NAMES, 1.0)
    tracker.retry.pop(0, None)
    return [list(column) for column in chosen], tracker, selection.declined


def test_a_whole_run_gives_the_same_choice_as_block_by_block():
    """A retry that is not due yet makes the selection go block by block."""
    for states in itertools.product(["new", "known", "storing", "gone", "known storing", "gone storing"], repeat=3):
        assert outcome(states, {}) == outcome(states, {0: 99.0}), states


def test_declined_blocks_add_up_over_requests():
    selection = Selection(PinTable(3), max_store_attempts=1, retry_backoff_s=2.0, outage_pause_s=5.0)
    selection.known.add([b"a", b"b"])
    for generation in (1, 2):
        selection.choose(Tracker(generation), 3, [1, 2, 3], [b"a", b"b", b"c"], 0.0)
    assert selection.declined == {Decline.KNOWN: 4}


@pytest.mark.parametrize("retry", [{}, {1: 99.0}], ids=["whole run", "block by block"])
@pytest.mark.parametrize(("cache", "half"), [(0, KNOWN_HASHES // 2), (40_000, 80_000)])
def test_a_belief_expires_however_often_its_block_is_used(retry, cache, half):
    selection = Selection(
        PinTable(3), max_store_attempts=1, retry_backoff_s=2.0, outage_pause_s=5.0, cache_blocks=cache
    )
    selection.known.add([b"popular"])
    others = (number.to_bytes(4) for number in itertools.count())
    saved = []
    for count in (half - 1, half - 1, 1):
        selection.known.add(itertools.islice(others, count))
        _, _, names = selection.choose(Tracker(1, retry=dict(retry)), 1, [1], [b"popular"], 0.0)
        saved.append(list(names))
    assert saved == [[], [], [b"popular"]]


@pytest.mark.parametrize(("step", "gone"), [(2, STRETCH), (1, 0)])
def test_in_a_stretch_with_nothing_to_store_only_the_unknown_blocks_count_as_gone(step, gone):
    selection = Selection(PinTable(3), max_store_attempts=1, retry_backoff_s=2.0, outage_pause_s=5.0)
    names = [number.to_bytes(2) for number in range(2 * STRETCH)]
    selection.known.add(names[::step])
    selection.choose(Tracker(1), len(names), [1, NO_BLOCK] * STRETCH, names, 0.0)
    assert (selection.declined[Decline.KNOWN], selection.declined[Decline.GONE]) == (len(names) - gone, gone)
