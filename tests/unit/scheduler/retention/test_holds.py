"""Which blocks are kept, and the limits."""

import random
from collections import Counter

import pytest

from kvledger.labels import Label
from kvledger.runtime.times import SOFT_PIN_S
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


# -- several customers; a block's name begins with the letter of its customer --


def blocks_of(prefix: str, count: int) -> list[bytes]:
    return [f"{prefix} {number}".encode() for number in range(count)]


def add(holds: Holds, prefix: str, count: int, lease_id: str = "", **more) -> Hold:
    hold = Hold(blocks_of(prefix, count), 5, lease_id, label=Label(prefix[0]), **more)
    holds.add(hold)
    return hold


def pin(holds: Holds, prefix: str, count: int, now: float = 0) -> bool:
    return holds.pin(prefix[0], blocks_of(prefix, count), "", now)


def shares(holds: Holds) -> dict[str, int]:
    return Counter(name.decode()[0] for name in holds.blocks)


@pytest.mark.parametrize(("limit", "value"), [(None, 0), ("MAX_HOLDS", 10), ("MAX_NAMES", 100)])
def test_a_flood_displaces_only_its_own_holds(monkeypatch, limit, value):
    if limit:
        monkeypatch.setattr(module, limit, value)
    holds = Holds(10_000 if limit else 100, lambda: None)
    add(holds, "quiet", 10)
    flood = [add(holds, f"flood {number}", 10) for number in range(30)]
    assert shares(holds) == {"q": 10, "f": 90}
    assert all(hold.names for hold in flood[-9:])


def test_a_newcomer_gets_its_share_and_the_other_keeps_the_beginning_of_its_prefix():
    holds = Holds(100, lambda: None)
    first = add(holds, "a", 100)
    assert len(first.names) == 100
    add(holds, "b", 100)
    assert (shares(holds), first.names) == ({"a": 50, "b": 50}, blocks_of("a", 50))


def test_a_prefix_with_states_gives_way_as_a_whole():
    holds = Holds(100, lambda: None)
    add(holds, "a", 70, last_state=70)
    add(holds, "b", 40, last_state=40)
    assert shares(holds) == {"b": 40}


def test_of_customers_with_equally_many_holds_the_oldest_gives_way(monkeypatch):
    monkeypatch.setattr(module, "MAX_HOLDS", 2)
    holds = Holds(100, lambda: None)
    for customer in "cab":
        add(holds, customer, 1)
    assert shares(holds) == {"a": 1, "b": 1}


def test_a_full_store_takes_the_room_from_the_largest_customer():
    holds = Holds(100, lambda: None)
    for prefix in ("quiet", *(f"flood {number}" for number in range(7))):
        add(holds, prefix, 10)
    holds.halve()
    assert shares(holds) == {"q": 10, "f": 30}


def test_customers_with_the_same_lease_id_do_not_meet():
    holds = Holds(100, lambda: None)
    first = add(holds, "a", 2, "agent")
    holds.add(Hold(blocks_of("b", 2), 9, "agent", label=Label("b")))
    holds.release("b", {"agent"})
    assert (first.until, shares(holds)) == (5, {"a": 2})


def test_a_newcomer_gets_its_share_beside_soft_pins_that_fill_the_limit():
    holds = Holds(90, lambda: None)
    assert (pin(holds, "a", 90), pin(holds, "a again", 1)) == (True, False)
    add(holds, "b", 90)
    assert shares(holds) == {"b": 45}
    assert (pin(holds, "c", 31), pin(holds, "c", 30), shares(holds)) == (False, True, {"b": 30})
    holds.drop_if(lambda _: True)
    assert (pin(holds, "a again", 1), pin(holds, "a again", 90, now=SOFT_PIN_S)) == (False, True)


@pytest.mark.parametrize("seed", range(20))
def test_the_limits_hold_and_nobody_loses_an_equal_share_to_another(seed):
    chance, holds, limit = random.Random(seed), Holds(240, lambda: None), 240
    customers = "abcdef"[: chance.randint(2, 6)]
    for number in range(200):
        before, customer = shares(holds), chance.choice(customers)
        prefix, count = f"{customer}{chance.randrange(8)}", chance.randint(1, 150)
        if chance.random() < 0.2:
            pin(holds, prefix, count // 4, now=number * SOFT_PIN_S / 50)
        else:
            add(holds, prefix, count)
        pinned, surplus = holds.soft_pins.pinned, holds.soft_pins.surplus
        assert len(holds.blocks) + pinned.total - surplus.total <= limit
        assert pinned.total <= module.MAX_PINNED_LIMITS * limit
        for other in set(customers) - {customer}:
            assert shares(holds)[other] >= min(before[other], limit // len(customers) - pinned[other])


def test_soft_pins_have_a_limit_however_many_customers_come():
    holds = Holds(1000, lambda: None)
    for number in range(1, 200):
        holds.pin(str(number), blocks_of(str(number), 1000 // number), "", 0)
    assert 1000 < holds.soft_pins.pinned.total <= module.MAX_PINNED_LIMITS * 1000
