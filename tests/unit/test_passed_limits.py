"""`Health`, `call_within` and `WorkQueue` keep any limit. Here each of their users must give them the limit that it promises."""

import contextlib
import threading
from unittest import mock

import pytest

from harness.faults import Fault, FaultyStore, Gate
from harness.memory_store import MemoryStore
from kvledger import health as health_module
from kvledger.background import LateError, call_within
from kvledger.cli import disk_check
from kvledger.disk.folder import Folder
from kvledger.faults import Faults
from kvledger.health import Health
from kvledger.keys import KeySpace
from kvledger.mooncake import join, old_store, selftest
from kvledger.mooncake.codes import Code
from kvledger.mooncake.reconnecting import ReconnectingClient
from kvledger.observe import folder as observed_folder
from kvledger.scheduler.lookup import files
from kvledger.scheduler.lookup.memory import ask_store
from kvledger.scheduler.retention.holds import Hold
from kvledger.scheduler.retention.renewer import LeaseRenewer
from kvledger.settings.loading import load_settings
from kvledger.times import LONGEST_BREAK_S, WATCH_EVERY_S
from kvledger.worker.transfer.tiers import folder as folder_tier
from tests.support.limits import HANG_S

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

    for module in (health_module, old_store, selftest, observed_folder, disk_check):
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
def now(monkeypatch):
    """The clock of each `Health` that the folder's users make."""
    time = [0.0]
    for module in (files, folder_tier):
        monkeypatch.setattr(
            module, "Health", lambda faults, clock=None, **limits: Health(faults, lambda: time[0], **limits)
        )
    return time


# -- pauses ----------------------------------------------------------------


def test_the_store_pauses_as_its_settings_say_and_never_longer_than_the_longest_break():
    now = [0.0]
    health = join.store_health(settings(breaker_failures=4, breaker_open_s=7), "rank 0", lambda: now[0])
    pauses = []
    for _ in range(8):
        health.failed("store")
        begin = now[0]
        while not health.allow("store"):
            now[0] += 1
        pauses.append(now[0] - begin)
    assert pauses == [0, 0, 0, 7, 14, 28, LONGEST_BREAK_S, LONGEST_BREAK_S]


def test_a_folder_rests_equally_long_after_each_failed_write(now, tmp_path):
    tier = folder_tier.FolderTier(Folder(tmp_path), mock.Mock(faults=Faults("rank 0"), clock=lambda: now[0]), 60.0)
    for _ in range(3):
        tier.failed(OSError())
        now[0] += folder_tier.REST_S - 0.25
        assert not tier.is_well()
        now[0] += 0.25
        assert tier.is_well()


def test_a_silent_folder_gets_two_silences_and_then_rests_for_ten(now, tmp_path, monkeypatch):
    late = mock.Mock(side_effect=LateError(mock.Mock(add_done_callback=lambda done: done(late.side_effect.answer)), 0))
    monkeypatch.setattr(health_module, "call_within", late)
    questions = files.FileQuestions(Folder(tmp_path), KEYS, 3.0, Faults("lookups"), lambda: None)
    asked_at = []
    for now[0] in range(70):
        questions.add([mock.Mock()], [[[0]]])
        asked_at += [now[0]] * (late.call_count - len(asked_at))
    assert (asked_at, late.call_args.args[2]) == ([0, 30, 60], 6.0)


def test_a_folder_that_raises_is_a_miss_and_a_folder_that_answers_ends_its_pause(now, tmp_path, monkeypatch):
    questions = files.FileQuestions(Folder(tmp_path), KEYS, 3.0, faults := Faults("lookups"), lambda: None)
    monkeypatch.setattr(questions, "_find", find := mock.Mock(side_effect=[OSError, None, None, None]))
    questions.add([mock.Mock()], [[[0]]])
    questions._health.failed(files.DISK_LOOKUP)
    now[0] = 30
    for _ in range(3):
        questions.add([mock.Mock()], [[[0]]])
    assert (find.call_count, faults.counts()) == (4, {"asking the folder OSError": 1})


def test_a_folders_tier_passes_its_silence_on_and_remembers_few_damaged_jobs(tmp_path, monkeypatch):
    monkeypatch.setattr(folder_tier, "Silence", silence := mock.Mock())
    tier = folder_tier.FolderTier(Folder(tmp_path), calls := mock.Mock(), 7.0)
    tier.damaged_jobs.extend(range(1000))
    assert (silence.call_args, tier.silence_timeout_s) == (mock.call(calls.clock, 7.0), 7.0)
    assert len(tier.damaged_jobs) == folder_tier.MOST_DAMAGED_JOBS


# -- waits -----------------------------------------------------------------


@pytest.mark.parametrize(("lookup_timeout_s", "silence_s"), [(8.0, 4.0), (0.25, WATCH_EVERY_S)])
def test_each_question_of_the_watch_waits_half_of_the_lookups_limit_but_at_least_one_round(
    limits, master, lookup_timeout_s, silence_s
):
    given = settings(lookup_timeout_s=lookup_timeout_s, start_without_store=True)
    health = Health(Faults("rank 0"))
    client = join.join_for_engine(
        lambda *_, **__: MemoryStore(), given, segment_bytes=0, buffer_bytes=0, name="rank0", health=health
    )
    client.check()
    for owed in ([], ["a"]):
        health.lose(owed)
        client.check()
    asked = mock.call.answers("new:1", silence_s)
    assert limits == [silence_s] * 3
    assert master.mock_calls == [mock.call.check("new:1", silence_s), mock.call.start(), asked, asked]


def test_the_old_store_has_its_limits_for_the_start_the_watch_and_each_question(limits, master):
    given = settings(master_server_address="old:1 to new:1", lookup_timeout_s=8.0, breaker_open_s=7.0)
    connect = mock.Mock(return_value=MemoryStore())
    old = join.join_old_store(connect, given, buffer_bytes=64, wait_s=3.0, name="rank0")
    assert old.ask(lambda store: store.exists(["a"])) == [0]
    assert (limits, master.mock_calls) == ([8.0, 3.0, 3.0], [mock.call.answers("old:1", 8.0), mock.call.start(7.0)])
    assert connect.call_args.kwargs == {"segment_bytes": 0, "buffer_bytes": 64, "name": "rank0 old"}


@pytest.mark.parametrize(("wait_s", "expected"), [(3.0, [3.0]), (None, [])])
def test_a_lookup_waits_for_the_store_as_long_as_its_caller_says(limits, wait_s, expected):
    assert ask_store(MemoryStore(), Health(Faults("lookups")), wait_s, ["a"], lease=True) == [0]
    assert limits == expected


def test_a_self_test_waits_as_long_as_its_caller_says(limits):
    selftest.self_test(MemoryStore(), KEYS, timeout_s=77.0)
    assert limits == [77.0]


def test_the_start_waits_only_briefly_for_the_folder(limits, tmp_path):
    observed_folder.open_folder(settings(disk_dir=str(tmp_path)))
    assert limits == [observed_folder.WAIT_S]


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
        store, KEYS, shards=1, max_blocks=8, object_bytes=1, give_way=lambda: None, faults=faults, clock=lambda: 0.0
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
    renewer.hold([Hold([bytes([number])], until=1.0)], instead_of=None, soft_pins=0)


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
