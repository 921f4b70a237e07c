"""When a superseded state leaves a real store's memory. The test says how full that memory is. Model: `Conversations`."""

import pytest

from harness.cluster import running_master
from kvledger.mooncake.master_metrics import Space
from kvledger.scheduler.conversations.eviction_age import EvictionAge
from kvledger.scheduler.conversations.last_uses import LastUses
from kvledger.scheduler.conversations.notes import Notes
from kvledger.scheduler.conversations.removals import Removals
from tests.support.stores import client_of, put_bytes

pytestmark = pytest.mark.mooncake_interface


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    """No lease ends during a test, however slow the host is."""
    with running_master(tmp_path_factory.mktemp("master"), "--default_kv_lease_ttl=600000") as master:
        made = client_of(master.master_address, 16 << 20)
        yield made
        made.close(5.0)


@pytest.mark.parametrize("reason", ["none", "room", "youth", "lease", "fork"])
def test_a_superseded_state_goes_unless_it_has_a_reason_to_stay(client, keys, reason):
    state, fork = f"{keys.prefix()}state", f"{keys.prefix()}fork"
    used = 50 if reason == "room" else 100
    readings = (space(used, written) for written in (0, 12 if reason == "youth" else 13))
    removals = Removals(client, keys, readings.__next__, object_bytes=1)
    assert put_bytes(client, [state], b"state") == [0]
    removals.add([state], [fork], used_at=0.0, now=0.0)
    removals.make_room(now=0.0)
    if reason == "lease":
        client.exists([state])
    if reason == "fork":
        client.put_empty(fork)
    removals.make_room(now=1.0)
    assert client.exists([state]) == [int(reason != "none")]


@pytest.mark.parametrize("news", ["writes", "a turn"])
def test_beside_a_full_store_the_master_is_asked_rarely_until_something_happens(client, keys, news):
    written = 0
    removals = Removals(client, keys, lambda: space(100, written), object_bytes=1)
    removals.add(["state"], [], used_at=0.0, now=0.0)
    looks = []
    while (now := removals.due_at) < 20:
        removals.make_room(now)
        looks.append(now)
    assert sum(at >= 10 for at in looks) == 2
    written = int(news == "writes")
    removals.make_room(now)
    if news == "a turn":
        removals.add(["next state"], [], used_at=now, now=now)
    assert removals.due_at == now + 0.25


def space(used, written):
    return Space({"memory": used}, {"memory": 100}, evicted=0, written=written)


def test_the_age_of_evictions_is_followed_down_and_up(client, keys):
    """The test evicts in the master's place."""
    notes, born = Notes(client, (), keys), {}
    write = notes.write
    notes.write = lambda key: (born.setdefault(key, written), write(key))
    estimate = EvictionAge(notes, keys)
    for first, age in ((0, 30), (200, 80)):
        for written in range(first, first + 200):
            for key in [key for key, at in born.items() if written - at > age]:
                client.remove([key])
                del born[key]
            found = estimate.measure(space(100, written))
        assert found == pytest.approx(age, rel=0.15)


def test_a_turn_on_another_engine_counts_as_one_usual_pause_ago():
    uses = LastUses()
    turns = [(None, b"1", 0), (b"1", b"2", 10), (b"2", b"3", 20), (b"3", b"4", 900), (b"5", b"6", 1000)]
    assert [uses.next_turn(*turn) for turn in turns] == [0, 0, 10, 20, 990]
