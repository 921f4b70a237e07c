"""Which blocks are kept, and the limits."""

import pytest

from kvledger.scheduler.retention import holds as module
from kvledger.scheduler.retention.holds import Hold, Holds


def kept(*added: tuple[str, float, str], max_blocks: int = 100, now: float = 0) -> tuple[str, int]:
    """The kept blocks (one letter each), and how many holds gave way."""
    gave_way: list[None] = []
    holds = Holds(max_blocks, lambda: gave_way.append(None))
    for letters, until, lease_id in added:
        holds.add(Hold([letter.encode() for letter in letters], until, lease_id))
    holds.drop_if(lambda hold: hold.until <= now)
    return b"".join(sorted(holds.blocks)).decode(), len(gave_way)


def test_a_shared_block_counts_once_and_stays_while_any_hold_has_it():
    assert kept(("abc", 5, ""), ("abd", 9, ""), max_blocks=4, now=6) == ("abd", 0)


def test_a_shorter_time_does_not_shorten_an_earlier_turn():
    assert kept(("ab", 9, ""), ("abc", 5, ""), now=6) == ("ab", 0)


def test_all_prefixes_of_a_lease_end_together():
    assert kept(("a", 5, "x"), ("b", 9, "x"), ("c", 5, "x"), ("d", 5, "y"), now=6) == ("abc", 0)


@pytest.mark.parametrize("blocks", [0, 2])
def test_a_prefix_that_is_too_long_keeps_its_beginning(blocks):
    assert kept(("abc", 5, ""), max_blocks=blocks) == ("abc"[:blocks], 1)


@pytest.mark.parametrize(("limit", "value"), [("MAX_HOLDS", 2), ("MAX_NAMES", 5)])
def test_memory_has_a_limit_and_a_turn_replaces_the_turn_before(monkeypatch, limit, value):
    monkeypatch.setattr(module, limit, value)
    assert kept(("ab", 5, ""), ("ac", 5, ""), ("ad", 5, "")) == ("acd", 1)
    assert kept(("ab", 5, ""), ("ac", 5, ""), ("acd", 6, "")) == ("abcd", 0)


@pytest.mark.parametrize(
    ("state", "hit", "stored", "left"),
    [(3, "abcC", "abcC", "Cabc"), (3, "abcC", "abc", "BCabc"), (3, "abcC", "abC", "BCabc"), (1, "aA", "aA", "ABabc")],
    ids=["stored", "state missing", "attention missing", "state before the earlier state"],
)
def test_an_earlier_state_stays_until_a_later_state_can_be_hit(state, hit, stored, left):
    """A capital letter is the state after that block."""

    def names(letters):
        return [letter.encode() for letter in letters]

    holds = Holds(100, lambda: None)
    holds.add(Hold(names("abB"), 5, "x", last_state=2))
    holds.add(Hold(names("abc" + hit[-1]), 5, "x", path=names("aAbBcC"), last_hit=names(hit), last_state=state))
    holds.drop_replaced(names(stored))
    assert sorted(holds.blocks) == names(left)


def test_a_turn_counts_only_the_blocks_of_its_last_stretches(monkeypatch):
    names, counted = [number.to_bytes(4) for number in range(6500)], []
    holds = Holds(10_000, lambda: None)
    holds.add(Hold(names[:6410], 5, "x"))
    update = holds.blocks.update
    monkeypatch.setattr(holds.blocks, "update", lambda some: counted.extend(some) or update(some), raising=False)
    holds.add(Hold(names, 6, "x"))
    assert (counted, sorted(holds.blocks)) == (names[6400:], names)
    holds.drop_if(lambda _: True)
    assert not holds.blocks
