"""When a superseded state leaves a real store's memory. The test says how full that memory is. Model: `Conversations`."""

from types import SimpleNamespace

import pytest

from harness.cluster import running_master
from kvledger.scheduler.conversations.notes import Notes
from kvledger.scheduler.conversations.removals import Removals, Superseded
from tests.support.stores import client_of, put_bytes


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    """No lease ends during a test, however slow the host is."""
    with running_master(tmp_path_factory.mktemp("master"), "--default_kv_lease_ttl=600000") as master:
        made = client_of(master.master_address, 16 << 20)
        yield made
        made.close(5.0)


@pytest.mark.parametrize("reason", ["none", "room", "lease", "fork"])
def test_a_superseded_state_goes_unless_it_has_a_reason_to_stay(client, keys, reason):
    state, fork = f"{keys.prefix()}state", f"{keys.prefix()}fork"
    space = SimpleNamespace(capacity={"memory": 100}, used={"memory": 50 if reason == "room" else 100}, evicted=0)
    notes = Notes(client, None, keys)
    removals = Removals(client, notes, lambda: space, object_bytes=1)
    assert put_bytes(client, [state], b"state") == [0]
    removals.add(Superseded([state], [fork], since=0.0))
    if reason == "lease":
        client.exists([state])
    if reason == "fork":
        notes.write(fork)
    removals.make_room(now=1.0)
    assert client.exists([state]) == [int(reason != "none")]
