"""The old store of an upgrade in its wrapper: its setting, its buffers, and the time in which it is away."""

import contextlib
import itertools
import logging
from unittest import mock

import pytest

from harness.faults import Fault, FaultyStore, Gate
from harness.memory_store import MemoryStore, write_memory
from kvledger.errors import ConfigError, StoreError
from kvledger.mooncake.codes import Code
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.runtime.background import call_in_thread
from kvledger.runtime.faults import Faults
from kvledger.settings.loading import load_settings
from kvledger.settings.place import decided, settings_here
from kvledger.settings.storage import Storage
from kvledger.tiers.interface import Rows
from kvledger.tiers.kinds import tiers_of
from kvledger.watched_tier import KEYS_PER_READ, WatchedTier
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.storage import storage_of

DATA = b"right KV"
REFUSAL = StoreError("setup", None, "the test says so")
UNAVAILABLE = {"old store unavailable": 1}
UNFINISHED = (Code.TRANSFER_FAIL, Code.RPC_TIMEOUT, Code.REPLICA_IS_GONE, -4711, RuntimeError(), REFUSAL)


class Old(WatchedTier):
    """Has the objects "a" and "b". The test moves the clock, and by default runs the watch's rounds with `check`."""

    def __init__(self, exits, **given):
        self.clock = FakeClock()
        self.backend = MemoryStore(dict.fromkeys("ab", DATA))
        self.client = FaultyStore(self.backend, label=lambda *call: call)
        self.join = mock.Mock(return_value=self.client)
        self.master_answers = exits.enter_context(mock.patch("kvledger.tiers.old_store.master_answers"))
        self.faults = Faults("rank 0")
        self.meter = Meter()
        self.meter.on = True
        usual = {"master_server_address": "127.0.0.1:1 to 127.0.0.1:2", "breaker_open_s": 3600}
        self.settings = load_settings(usual | given, {})
        (tier,) = tiers_of(Storage.at_master(self.settings), self.join)
        tier._buffers._buffers._clock = self.clock
        super().__init__(tier, self.settings, self.faults, self.meter, "0", self.clock)
        exits.callback(self.close, 0.0)

    def hits(self, key="a") -> bool:
        rows = Rows.new(1, len(DATA))
        return self.read([key], rows) == [len(DATA)] and rows.memory == DATA

    def finds(self) -> bool:
        found = []
        self.search(lambda: found.extend(self.has(["a"])), lambda: None)
        return found == [True]

    def hold(self, operation) -> Gate:
        gate = Gate()
        self.client.add(Fault(operation=operation, gate=gate))
        return gate


@pytest.fixture
def exits():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def old(exits):
    made = Old(exits)
    made.open()
    return made


@pytest.mark.parametrize("new", ["b:2", "etcd://b:2;c:3"])
def test_both_addresses_reach_every_process_of_an_engine(new):
    settings = settings_here(decided({}, {"MOONCAKE_MASTER": f" a:1  to {new}"}), {})
    assert (settings.old_master, settings.master) == ("a:1", new)
    assert f"a:1 to {new}" in settings.given()[0]


@pytest.mark.parametrize(
    "value", ["a:1 to a:1", "a:1 to", "to b:2", "a to b:2", "a:1 to b:2 to c:3", "etcd://a:1 to b:2"]
)
def test_other_pairs_are_refused(value):
    with pytest.raises(ConfigError) as caught:
        load_settings({"master_server_address": value}, {})
    assert (caught.value.field, caught.value.value) == ("master_server_address", value)


@pytest.mark.parametrize(("first", "second"), [("h:7", "h"), ("[::1]:7", "[::1]"), ("::1", "::1"), (None, None)])
def test_the_second_client_takes_another_port(first, second):
    settings = storage_of({"master_server_address": "a:1 to b:2", "local_hostname": first}).old_store().client()
    assert (settings.master_server_address, settings.local_hostname) == ("a:1", second)


# -- the start and the end -------------------------------------------------


def test_the_watch_joins_a_store_that_was_away_at_the_start_and_says_so(exits, caplog):
    caplog.set_level(logging.INFO, "kvledger")
    old = Old(exits, breaker_open_s=0.01)
    old.master_answers.return_value = False
    (warning,) = old.start()
    assert "127.0.0.1:1" in warning
    wait_until(lambda: old.master_answers.call_count > 2)
    assert (old.finds(), old.hits(), old.join.call_count) == (False, False, 0)
    old.master_answers.return_value = True
    wait_until(old.hits)
    old.check()  # waits for the end of the watch's round
    assert (old.faults.counts(), old.join.call_count) == (UNAVAILABLE, 1)
    assert "127.0.0.1:1 answers" in caplog.text


def test_a_bug_in_a_programs_own_join_does_not_end_the_engine(exits):
    old = Old(exits)
    old.join.side_effect = [RuntimeError(), old.client]
    assert (len(old.start()), old.hits()) == (1, False)
    old.check()
    assert old.hits()


@pytest.mark.parametrize("refused", ["set-up", "memory"])
def test_a_refusal_ends_the_use_of_the_old_store(exits, refused):
    old = Old(exits)
    old.backend.register = mock.Mock()
    refusing = old.join if refused == "set-up" else old.backend.register
    refusing.side_effect = REFUSAL
    old.start()
    for _ in range(2):
        assert not old.hits()
        old.check()
    assert (refusing.call_count, old.faults.counts()) == (1, {"old store refused": 1})


@pytest.mark.parametrize("joins", ["open", "check"])
def test_a_client_that_joins_during_the_close_is_closed(exits, joins):
    old = Old(exits)
    if joins == "check":
        assert not old.hits()
    old.join.side_effect = lambda _: old.close(0.0) or old.client
    getattr(old, joins)()
    assert old.backend.closed_in == 0.0


@pytest.mark.parametrize(("answer", "waits_s"), [(1, 5.0), (Code.RPC_FAIL, 0.0)])
def test_the_close_waits_only_for_a_store_that_answers(old, answer, waits_s):
    old.client.answers["exists", "a"] = answer
    old.finds()
    old.close(5.0)
    assert old.backend.closed_in == waits_s


# -- a store that is away --------------------------------------------------


@pytest.mark.parametrize("failure", [Code.RPC_FAIL, RuntimeError()], ids=repr)
@pytest.mark.parametrize("operation", ["exists", "get"])
def test_after_a_failure_nobody_calls_the_store_until_its_master_answers(old, operation, failure):
    old.client.answers[operation, "a"] = failure
    assert not (old.finds() and old.hits())
    old.client.answers.clear()
    old.client.asked.clear()
    old.master_answers.return_value = False
    old.check()
    assert (old.finds(), old.hits(), old.client.asked) == (False, False, [])
    old.master_answers.return_value = True
    old.check()
    assert (old.finds(), old.hits(), old.faults.counts()) == (True, True, UNAVAILABLE)


def test_the_objects_of_a_store_that_is_away_are_misses_so_that_the_load_asks_the_new_store(old):
    old.client.answers["get", "a"] = Code.RPC_FAIL
    count = KEYS_PER_READ + 1
    answers = old.read(["a"] * count, Rows.new(count, len(DATA)))
    assert ([*map(type, answers)], old.client.calls("get")) == ([FileNotFoundError] * count, 1)


def test_upkeep_that_finds_the_store_away_asks_for_no_repair(exits):
    old = Old(exits)
    old.master_answers.side_effect = [False, True]
    assert old.run_upkeep(lambda: True) is None
    old.check()
    assert (old.run_upkeep(lambda: True), old.faults.counts()) == (True, UNAVAILABLE)


def test_a_silent_get_keeps_the_store_away_although_its_master_answers(old):
    gate = old.hold("get")
    read = call_in_thread("reader", old.hits)
    assert gate.reached.wait(HANG_S)
    old.clock.now += 2 * old.settings.silence_timeout_s
    old.note_silence()
    old.check()
    assert (old.finds(), old.faults.counts()) == (False, UNAVAILABLE)
    gate.open()
    read.result(HANG_S)
    old.check()
    assert old.hits()


def test_only_one_lookup_waits_for_a_silent_store(old):
    gate = old.hold("exists")
    for _ in range(3):
        assert not old.finds()
        old.check()
    assert gate.reached.wait(HANG_S)
    assert (old.client.calls("exists"), old.faults.counts()) == (1, UNAVAILABLE)
    gate.open()
    wait_until(lambda: old.check() or old.finds())


def test_a_removed_object_is_never_read_again(exits):
    for events in itertools.product(["leave", "return", "remove", "check"], repeat=4):
        old = Old(exits)
        old.open()
        is_removed = False
        for event in (*events, "return", "check"):
            if event == "leave":
                old.client.answers["remove", "a"] = Code.RPC_FAIL
            elif event == "return":
                old.client.answers.clear()
            elif event == "remove":
                old.reject(["a"], 1)
                is_removed = True
            else:
                old.check()
            assert old.hits() != is_removed, events
        assert old.hits("b"), events
        exits.close()


def test_a_removal_during_the_watchs_round_is_owed_too(old):
    old.health.lose(["a"])
    gate = old.hold("remove")
    watch = call_in_thread("watch", old.check)
    assert gate.reached.wait(HANG_S)
    old.remove(["b"])
    gate.open()
    watch.result(HANG_S)
    assert not old.hits("b")
    old.check()
    assert (old.backend.objects, old.health.is_away) == ({}, False)


def test_an_owed_removal_that_a_tier_refuses_does_not_keep_that_tier_away(old):
    old.health.lose(["a"])
    old.tier.remove = mock.Mock(side_effect=PermissionError)
    old.check()
    assert (old.hits("b"), old.faults.counts()) == (True, {"remove_file PermissionError": 1})


# -- reads -----------------------------------------------------------------


def test_a_failed_get_is_counted_under_mooncakes_code_and_costs_no_other_object(old):
    old.client.answers["get", "a"] = Code.LEASE_EXPIRED
    old.read(["a", "b", "absent"], Rows.new(3, len(DATA)))
    figures = old.meter.take({})
    codes = ("LEASE_EXPIRED", "OK", "OBJECT_NOT_FOUND")
    assert [figures.get(metrics.OBJECTS.series("0", "get", code)) for code in codes] == [1, 1, 1]
    assert (old.hits("b"), old.faults.counts()) == (True, {"get LEASE_EXPIRED": 1})


@pytest.mark.parametrize("end", UNFINISHED, ids=lambda end: getattr(end, "name", type(end).__name__))
def test_a_late_write_reaches_neither_the_rows_nor_a_later_read(old, end):
    get = old.client.get
    targets = []

    def get_beside_late_write(keys, pointers, sizes):
        targets.append(pointers[0])
        codes = get(keys, pointers, sizes)
        if keys == ["b"]:
            write_memory(targets[0], sizes[0], b"too late")
        return codes

    old.client.get = get_beside_late_write
    old.client.answers["get", "a"] = end
    rows = Rows.new(1, len(DATA))
    old.read(["a"], rows)
    old.check()
    assert (old.hits("b"), any(rows.memory)) == (True, False), "wrong KV"


def test_reads_use_their_buffer_again_and_take_no_more_than_they_need(old):
    for count in (4, 3, 1, 4):
        assert old.read(["a"] * count, Rows.new(count, 1040)) == [len(DATA)] * count
    assert list(old.backend.registered.values()) == [4 * 1040]


def test_an_owner_that_keeps_failing_cannot_fill_the_ranks_memory(exits):
    old = Old(exits, staging_bytes="1MiB", max_batch_bytes="64KiB")
    old.open()
    old.client.answers["get", "a"] = Code.TRANSFER_FAIL
    for _ in range(40):
        old.read(["a"], Rows.new(1, 64 << 10))
        old.check()
    assert sum(old.backend.registered.values()) == 1 << 20
    old.clock.now += old.settings.quarantine_s
    old.check()
    assert old.hits("b")
