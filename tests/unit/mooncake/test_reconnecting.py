"""The watch of a master, round by round."""

import threading
from functools import partial
from unittest import mock

import pytest

from harness.faults import Fault, FaultyStore, Gate
from harness.memory_store import MemoryStore
from kvledger.errors import StoreError
from kvledger.mooncake import reconnecting
from kvledger.mooncake.client import HEALTHY, UNREACHABLE
from kvledger.mooncake.codes import Code
from kvledger.mooncake.reconnecting import ReconnectingClient, Route
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.runtime.times import JOIN_AGAIN_S, REJOIN_CLOSE_TIMEOUT_S, WATCH_EVERY_S
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S
from tests.support.processes import wait_until

AWAY = [Code.RPC_FAIL]


@pytest.fixture
def backend():
    made = MemoryStore()
    made.objects["a"] = b"wrong"
    return made


def watch(client, **changed):
    parts = {"join": None, "test": None, "answers": lambda: True, "wait_s": HANG_S, "name": "rank0"} | changed
    return ReconnectingClient(client, Route(**parts), Health(Faults("rank 0")))


def test_nobody_else_calls_a_frozen_master(backend):
    store, gate = FaultyStore(backend), Gate()
    client = watch(store, wait_s=0.5)
    store.add(Fault(operation="exists", gate=gate))
    client.check()
    client.check()
    assert (client.exists(["a"]), store.calls("exists")) == (AWAY, 1)
    gate.open()
    wait_until(lambda: client.check() or client.exists(["a"]) == [1])


def test_a_removal_during_an_outage_comes_before_any_other_call(backend):
    store = FaultyStore(backend)
    client = watch(store)
    for operation in ("exists", "remove"):
        store.add(Fault(operation=operation, code=int(Code.RPC_FAIL)))
    client.check()
    assert client.remove(["a"]) == AWAY
    client.check()
    store.clear()
    assert (client.exists(["a"]), "a" in backend.objects) == (AWAY, True)
    client.check()
    assert client.exists(["a"]) == [0]


def test_a_late_join_needs_an_answer_and_a_test_and_knows_the_memory(backend, monkeypatch):
    monkeypatch.setattr(reconnecting, "JOIN_AGAIN_S", 0.0)
    answers, works, joins = threading.Event(), threading.Event(), []

    def test(_client):
        if not works.is_set():
            raise StoreError("self-test (put)", None, "no owner is reached")

    client = watch(None, join=lambda: joins.append(1) or backend, test=test, answers=answers.is_set)
    client.register(4096, 8)
    for event in (answers, works):
        client.check()
        assert (client.has_joined(), client.exists(["a"])) == (False, AWAY)
        event.set()
    client.check()
    assert (client.has_joined(), client.exists(["a"]), joins) == (True, [1], [1])
    assert 4096 in backend.registered


def faults_of(client):
    return client._health.faults.counts()


def refuse(*_):
    raise StoreError("setup", None, "refused")


@pytest.mark.parametrize(
    ("fault", "is_away"),
    [
        *(
            ({"code": int(code)}, True)
            for code in (Code.RPC_FAIL, Code.RPC_TIMEOUT, Code.UNAVAILABLE_IN_CURRENT_STATUS)
        ),
        ({"error": RuntimeError()}, True),
        ({"code": int(Code.INVALID_KEY)}, False),
    ],
    ids=str,
)
def test_only_a_master_that_does_not_answer_is_away_and_its_outage_counts_once(backend, fault, is_away):
    client = watch(store := FaultyStore(backend, faults=[Fault(operation="exists", **fault)]))
    client.check()
    client.check()
    store.clear()
    expected = (UNREACHABLE, AWAY, {"master away": 1}) if is_away else (HEALTHY, [1], {})
    assert (client.health(), client.exists(["a"]), faults_of(client)) == expected
    client.check()
    assert (client.health(), client.has_joined()) == (HEALTHY, True)


def test_while_the_master_is_away_each_call_fails_and_reaches_no_store():
    client = watch(store := mock.Mock())
    client._health.lose()
    answers = [client.probe(["a"]), client.get(["a"], [[8]], [[8]]), client.put(["a"], [[8]], [[8]])]
    answers += [client.remove_unused(["a"]), [client.remove_by_prefix("a")], [client.put_empty("a")]]
    assert (answers, store.mock_calls, client._health.owed) == ([AWAY] * 6, [], [])


@pytest.mark.parametrize("force", [True, False])
def test_a_removal_by_prefix_is_forced_only_if_the_caller_says_so(force):
    watch(store := mock.Mock()).remove_by_prefix("a", force=force)
    store.remove_by_prefix.assert_called_once_with("a", force=force)


@pytest.mark.parametrize("code", [Code.RPC_FAIL, Code.RPC_TIMEOUT, Code.OBJECT_NOT_FOUND, Code.OK])
def test_only_a_removal_without_an_answer_is_owed(backend, code):
    client = watch(FaultyStore(backend, faults=[Fault(operation="remove", code=int(code), positions=frozenset([1]))]))
    assert client.remove(["a", "b"]) == [0, code]
    owed = ["b"] if code in (Code.RPC_FAIL, Code.RPC_TIMEOUT) else []
    assert (client._health.owed, client._health.is_away) == (owed, bool(owed))


def test_a_removal_during_the_recovery_is_made_in_the_next_round(backend, monkeypatch):
    client, remove = watch(backend), backend.remove
    client._health.lose(["b"])
    monkeypatch.setattr(backend, "remove", lambda keys: ("b" in keys and client.remove(["a"]), remove(keys))[1])
    client.check()
    assert (client.exists(["a"]), "a" in backend.objects) == (AWAY, True)
    client.check()
    assert client.exists(["a"]) == [0]


def test_a_recovery_that_one_key_fails_in_leaves_all_keys_owed(backend):
    fault = Fault(operation="remove", code=int(Code.RPC_FAIL), positions=frozenset([1]))
    client = watch(FaultyStore(backend, faults=[fault]))
    client._health.lose(["b", "a"])
    client.check()
    assert (client.exists(["a"]), client._health.owed) == (AWAY, ["b", "a"])


@pytest.mark.parametrize("event", ["closed", "ended"])
def test_the_failure_of_a_store_that_nobody_uses_any_more_is_no_outage(backend, monkeypatch, event):
    ended = []
    client = watch(backend, has_ended=lambda: bool(ended))
    end = partial(client.close, 0.0) if event == "closed" else partial(ended.append, True)
    monkeypatch.setattr(backend, "exists", lambda _: end() or AWAY)
    client.check()
    assert (client._health.is_away, faults_of(client)) == (False, {})


def test_the_watch_leaves_an_ended_store_alone(backend):
    client = watch(store := FaultyStore(backend), has_ended=lambda: True)
    client.check()
    assert (store.calls("exists"), client.health(), faults_of(client)) == (0, UNREACHABLE, {})


@pytest.mark.parametrize("step", ["join", "test"])
def test_a_failed_join_is_repeated_only_after_its_pause(backend, monkeypatch, step):
    failing = mock.Mock(side_effect=refuse)
    client = watch(None, **{"join": lambda: backend, step: failing})
    tries = []
    for now in (100, 99 + JOIN_AGAIN_S, 100 + JOIN_AGAIN_S):
        monkeypatch.setattr(reconnecting, "real_time", FakeClock(now))
        client.check()
        tries.append(failing.call_count)
    assert (tries, faults_of(client)) == ([1, 1, 2], {"store not joined": 2})
    assert (client.has_joined(), client.exists(["a"])) == (False, AWAY)


def test_a_store_is_tested_only_at_its_first_join(backend):
    client = watch(None, join=lambda: backend, test=(test := mock.Mock()))
    client.check()
    client._health.lose()
    client.check()
    assert (test.call_args_list, client.health()) == ([mock.call(backend)], HEALTHY)


def test_a_client_without_a_store_takes_each_call_and_joins_nothing_once_closed():
    client = watch(None, join=(join := mock.Mock()), test=join)
    client.count_faults_in(Faults("other"))
    client.register(4096, 8)
    client.unregister(4096)
    client.unregister(4096)
    assert (client.can_probe(), client.health()) == (False, UNREACHABLE)
    for _ in range(2):
        client.close(-1.5)
        client.check()
    assert (join.called, client.has_joined(), client.exists(["a"])) == (False, False, AWAY)


@pytest.mark.parametrize("can_probe", [True, False])
def test_the_handle_says_whether_it_can_probe(can_probe):
    assert watch(mock.Mock(can_probe=lambda: can_probe)).can_probe() is can_probe


def test_a_close_gives_the_handle_its_time_and_memory_can_be_unregistered_afterwards(backend):
    client = watch(backend)
    client.register(4096, 8)
    client.close(7.0)
    client.unregister(4096)
    assert (backend.closed_in, backend.registered) == (7.0, {})


@pytest.mark.parametrize("join_works", [True, False])
def test_an_ended_handle_is_closed_once_and_gets_the_time_for_its_calls(join_works):
    ended = mock.Mock()
    client = watch(ended, join=MemoryStore if join_works else refuse, has_ended=lambda: not ended.close.called)
    assert [client.exists(["a"]) for _ in range(2)] == [[0] if join_works else AWAY] * 2
    ended.close.assert_called_once_with(REJOIN_CLOSE_TIMEOUT_S)


def test_memory_that_a_handle_has_refused_is_not_given_to_the_next_handle(backend):
    ended = mock.Mock(register=refuse)
    client = watch(ended, join=lambda: backend, has_ended=lambda: not ended.close.called)
    with pytest.raises(StoreError):
        client.register(4096, 8)
    assert (client.exists(["a"]), backend.registered) == ([1], {})


@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt])
def test_a_new_handle_is_closed_whatever_its_registration_raises(backend, error):
    backend.register = mock.Mock(side_effect=error)
    client = watch(None, join=lambda: backend)
    client.register(4096, 8)
    with pytest.raises(error):
        client.check()
    assert (backend.closed_in, client.exists(["a"])) == (0.0, AWAY)


def test_a_close_waits_for_a_join_only_as_long_as_its_caller_allows(backend):
    client = watch(backend)
    client._joining = lock = mock.Mock(**{"acquire.return_value": False})
    client.close(7.0)
    assert (lock.mock_calls, backend.closed_in) == ([mock.call.acquire(timeout=7.0)], 7.0)


def test_the_watch_outlives_a_bug_and_ends_with_its_client(monkeypatch):
    monkeypatch.setattr("kvledger.mooncake.reconnecting.WATCH_EVERY_S", 0.001)
    before = set(threading.enumerate())
    client = watch(None, answers=lambda: 1 / 0)
    client.start()
    try:
        (thread,) = (one for one in set(threading.enumerate()) - before if one.name == "kvledger-master-watch")
        wait_until(lambda: faults_of(client).get("bug in the watch of the master", 0) > 1)
    finally:
        client.close(0.0)
    thread.join(HANG_S)
    assert (thread.daemon, thread.is_alive()) == (True, False)


def test_the_watch_pauses_between_its_rounds(backend):
    client = watch(backend)
    client._closed = closed = mock.Mock(**{"wait.return_value": True})
    client.start()
    wait_until(lambda: closed.wait.call_args_list == [mock.call(WATCH_EVERY_S)])


def test_a_store_that_another_thread_has_just_joined_is_not_joined_again(backend):
    client = watch(backend, has_ended=iter([True, False]).__next__)
    assert (client.exists(["a"]), backend.closed_in) == ([1], None)


def test_calls_and_the_watch_go_on_while_memory_is_registered(backend):
    client, answers = watch(backend), []
    client._health.lose()
    backend.register = lambda *_: (client.check(), answers.append(client.exists(["a"])))
    client.register(4096, 8)
    assert answers == [[1]]


@pytest.mark.parametrize(("error", "named"), [(OSError("no route"), "no route"), (KeyError(), "KeyError")])
def test_the_log_says_why_the_master_is_away(caplog, error, named):
    watch(mock.Mock(**{"exists.side_effect": error})).check()
    assert f"master away: {named};" in caplog.text
