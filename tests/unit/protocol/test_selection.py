"""The two ways to choose blocks agree."""

import itertools

from kvledger.protocol import NO_BLOCK, PinTable
from kvledger.protocol.selection import Decline, Selection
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
