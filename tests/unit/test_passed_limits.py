"""`Health`, `call_within` and `WorkQueue` keep any limit. Here each of their users must give them the limit that it promises."""

import contextlib
import threading
from unittest import mock

import pytest

from harness.faults import Fault, FaultyStore, Gate
from harness.memory_store import MemoryStore
from kvledger import watched_tier as watched_module
from kvledger.cli import disk_check
from kvledger.keys import KeySpace
from kvledger.mooncake import join, selftest
from kvledger.mooncake.codes import Code
from kvledger.mooncake.reconnecting import ReconnectingClient
from kvledger.observe.meter import Meter
from kvledger.runtime import health as health_module
from kvledger.runtime.background import LateError, call_within
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.runtime.times import LONGEST_BREAK_S, WATCH_EVERY_S
from kvledger.scheduler.lookup.memory import ask_store
from kvledger.scheduler.retention.holds import Hold
from kvledger.scheduler.retention.renewer import LeaseRenewer
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage
from kvledger.tiers import old_store
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.kinds import tiers_of
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S
from tests.support.watched import for_lookups

KEYS = KeySpace(namespace="n")


def settings(**given):
    return load_settings({"master_server_address": "new:1"} | given, {})


@pytest.fixture
def limits(monkeypatch):
    """The limit of each call that may hang. The call itself gets time enough."""
    seen = []

    def watched(name, call, limit_s, *more, **options):
        seen.append(limit_s)
        return call_within(name, call, HANG_S, *more, **options)

    for module in (health_module, watched_module, selftest, disk_check):
        monkeypatch.setattr(module, "call_within", watched)
    return seen


@pytest.fixture
def master(monkeypatch):
    """Stands for the questions through a plain socket, and keeps the watch from starting."""
    made = mock.Mock()
    monkeypatch.setattr(join, "master_answers", made.answers)
    monkeypatch.setattr(join, "check_master", made.check)
    monkeypatch.setattr(ReconnectingClient, "start", made.start)
    return made


@pytest.fixture
def clock(monkeypatch):
    """The clock of each `Health` that the folder's users make."""
    fake = FakeClock()
    monkeypatch.setattr(watched_module, "Health", lambda faults, clock=None, **limits: Health(faults, fake, **limits))
    return fake


# -- pauses ----------------------------------------------------------------


def test_the_store_pauses_as_its_settings_say_and_never_longer_than_the_longest_break():
    clock = FakeClock()
    health = join.store_health(settings(breaker_failures=4, breaker_open_s=7), "rank 0", clock)
    pauses = []
    for _ in range(8):
        health.failed("store")
        begin = clock.now
        while not health.allow("store"):
            clock.now += 1
        pauses.append(clock.now - begin)
    assert pauses == [0, 0, 0, 7, 14, 28, LONGEST_BREAK_S, LONGEST_BREAK_S]


def test_a_folder_rests_equally_long_after_each_failed_write(clock, tmp_path):
    tier = for_lookups(DiskTier(tmp_path), Faults("rank 0"))
    for _ in range(3):
        tier.run_upkeep(mock.Mock(side_effect=OSError))
        clock.now += watched_module.WRITE_REST_S - 0.25
        assert tier.rests()
        clock.now += 0.25
        assert not tier.rests()


def test_a_silent_folder_gets_two_silences_and_then_rests_for_ten(clock, tmp_path, monkeypatch):
    late = mock.Mock(side_effect=LateError(mock.Mock(add_done_callback=lambda done: done(late.side_effect.answer)), 0))
    monkeypatch.setattr(health_module, "call_within", late)
    questions = for_lookups(DiskTier(tmp_path), Faults("lookups"), 24.0)
    asked_at = []
    for clock.now in range(70):
        questions.search(mock.Mock(), mock.Mock())
        asked_at += [clock.now] * (late.call_count - len(asked_at))
    assert (asked_at, late.call_args.args[2]) == ([0, 30, 60], 6.0)


def test_a_folder_that_raises_is_a_miss_and_a_folder_that_answers_ends_its_pause(clock, tmp_path):
    questions = for_lookups(DiskTier(tmp_path), faults := Faults("lookups"), 24.0)
    find = mock.Mock(side_effect=[OSError, None, None, None])
    questions.search(find, mock.Mock())
    questions.health.failed("disk lookup")
    clock.now = 30
    for _ in range(3):
        questions.search(find, mock.Mock())
    assert (find.call_count, faults.counts()) == (4, {"disk lookup OSError": 1})


def test_a_tier_gets_the_silence_of_the_settings(tmp_path):
    tier = watched_module.WatchedTier(DiskTier(tmp_path), settings(silence_timeout_s=7), Faults("rank 0"), mock.Mock())
    assert tier.silence.timeout_s == 7


# -- waits -----------------------------------------------------------------


@pytest.mark.parametrize(("lookup_timeout_s", "silence_s"), [(8.0, 4.0), (0.25, WATCH_EVERY_S)])
def test_each_question_of_the_watch_waits_half_of_the_lookups_limit_but_at_least_one_round(
    limits, master, lookup_timeout_s, silence_s
):
    given = settings(lookup_timeout_s=lookup_timeout_s, start_without_store=True)
    health = Health(Faults("rank 0"))
    client = join.join_for_engine(
        lambda *_, **__: MemoryStore(),
        Storage.at_master(given).client(),
        segment_bytes=0,
        buffer_bytes=0,
        name="rank0",
        health=health,
    )
    client.check()
    for owed in ([], ["a"]):
        health.lose(owed)
        client.check()
    asked = mock.call.answers("new:1", silence_s)
    assert limits == [silence_s] * 3
    assert master.mock_calls == [mock.call.check("new:1", silence_s), mock.call.start(), asked, asked]


def test_the_old_store_has_its_limits_for_the_start_and_the_watch(limits, master, monkeypatch):
    monkeypatch.setattr(old_store, "master_answers", master.answers)
    given = settings(master_server_address="old:1 to new:1", lookup_timeout_s=8.0, breaker_open_s=7.0)
    old = watched_module.WatchedTier(
        *tiers_of(Storage.at_master(given), lambda _: MemoryStore()), given, Faults("rank 0"), mock.Mock()
    )
    old.start()
    old._ended = master.ended
    old._watch()
    assert (limits, master.mock_calls) == ([8.0], [mock.call.answers("old:1", 8.0), mock.call.ended.wait(7.0)])


@pytest.mark.parametrize(("wait_s", "expected"), [(3.0, [3.0]), (None, [])])
def test_a_lookup_waits_for_the_store_as_long_as_its_caller_says(limits, wait_s, expected):
    assert ask_store(MemoryStore(), Health(Faults("lookups")), wait_s, ["a"], lease=True) == [0]
    assert limits == expected


def test_a_self_test_waits_as_long_as_its_caller_says(limits):
    selftest.self_test(MemoryStore(), KEYS, timeout_s=77.0)
    assert limits == [77.0]


def test_the_start_waits_only_briefly_for_the_folder(limits, tmp_path):
    for_lookups(DiskTier(tmp_path), Faults("lookups"), 3.0).start()
    assert limits == [3.0]


def test_a_command_waits_for_a_folder_only_so_long(limits, tmp_path, monkeypatch):
    monkeypatch.setattr(disk_check, "MEASURED_BYTES", 4096)
    disk_check.examine(tmp_path, timeout_s=77.0)
    disk_check.speed(tmp_path)
    assert limits == [77.0, disk_check.TIMEOUT_S]


# -- the renewer's queue; test_superseder.py and test_keeper.py have the other queues --


@contextlib.contextmanager
def hanging_renewer(**fault):
    """The first question to the store hangs, and then has the `fault`."""
    gate, faults, before = Gate(), Faults("test"), set(threading.enumerate())
    store = FaultyStore(MemoryStore(), faults=[Fault(operation="exists", call=1, gate=gate, **fault)])
    renewer = LeaseRenewer(
        store,
        KEYS,
        shards=1,
        max_blocks=8,
        object_bytes=1,
        on_cut_short=lambda: None,
        faults=faults,
        meter=Meter(),
        clock=FakeClock(),
    )
    keep(renewer, 0)
    try:
        assert gate.reached.wait(HANG_S)
        yield renewer, gate, faults
    finally:
        renewer.close()
        gate.open()
        for thread in set(threading.enumerate()) - before:
            if thread.name == "kvledger-keep":
                thread.join(HANG_S)
                assert not thread.is_alive()


def keep(renewer, number):
    renewer.hold([Hold([bytes([number])], until=1.0)], instead_of=None)


def test_a_renewer_that_hangs_remembers_one_wake_up_and_few_blocks():
    with hanging_renewer() as (renewer, _, _):
        for number in range(100):
            keep(renewer, number)
        assert (len(renewer._rounds.drop_waiting()), renewer.blocks) == (1, 8)
        assert len(renewer._to_search) <= 2 * 8


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_failed_renewal_is_a_fault_unless_the_renewer_is_closed(is_closed):
    with hanging_renewer(code=int(Code.RPC_FAIL)) as (renewer, gate, faults):
        if not is_closed:
            gate.open()
            assert renewer._rounds.wait(HANG_S)
    assert faults.counts() == ({} if is_closed else {"keep not renewed": 1})
