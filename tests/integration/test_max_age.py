"""`max_age_s` on a real store with a disk tier: what hits, what is removed by whom, and what a wrong clock does."""

import contextlib
import json
import os
import threading
import time
from functools import partial
from unittest import mock

import pytest

from kvledger.expiry import periods
from kvledger.expiry.sweep import InMemory, InTier, Sweeps
from kvledger.keys import KeySpace
from kvledger.labels import Label, customer_of, label_in
from kvledger.local_store.attachment import show_local_store
from kvledger.mooncake.client import HEALTHY
from kvledger.mooncake.codes import Code
from kvledger.runtime.background import call_in_thread
from kvledger.runtime.faults import Faults
from kvledger.scheduler.request_log import requests
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier
from kvledger_conformance.engine.compat import STATE
from tests.support.clock import FakeClock, WallClock
from tests.support.commands import kvledger
from tests.support.customers import arrive, await_first_reading, in_files, in_memory, serve, stored_tokens
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.processes import wait_until
from tests.support.secret_files import FIRST, write_secrets
from tests.support.stores import client_of, store_service
from tests.support.volumes import read_only_view

AGE_S, SHORT_S = 86_400, 100
WHOLE, SALT = len(PROMPT), "customer"
FIRST_LABEL = periods.dated(Label(customer_of(SALT)), 1_800_000_000, AGE_S)
MODELS = {
    "dense": {},
    "hybrid, with two ranks": {"windows": (None, 8, STATE), "ranks": 2, "heads": 2},
    "draft": {"draft": True},
    "encrypted": {"secret_file": FIRST},
}


@pytest.fixture
def clock(monkeypatch):
    return WallClock(monkeypatch, FIRST_LABEL.begin + 1)


@pytest.fixture
def start(store, folder, tmp_path, clock):
    """Its engines sweep every ten minutes, so only at their start."""
    client = client_of(store.master_address)
    client.remove_by_prefix("kvl", force=True)
    client.close(5.0)

    def make(**facts):
        if "secret_file" in facts:
            facts["secret_file"] = write_secrets(tmp_path / "secret", facts["secret_file"])
        return stack.enter_context(live_engine(store, **{"max_age_s": AGE_S, "disk_dir": str(folder.root)} | facts))

    with contextlib.ExitStack() as stack:
        yield make


def faults_of(engine):
    return engine.connector.scheduler_side.observer.faults.counts()


def place(client, folder, begin, age_s=SHORT_S):
    """An object of a period that begins then, in memory and in a file."""
    label = Label(customer_of(SALT), int(begin), int(begin) + age_s)
    key = KeySpace(namespace="n").object_key(shard=0, name=bytes(32) + label.suffix)
    assert client.put_empty(key) == 0
    folder.open()
    folder.write(key, memoryview(b"kv"), 2)
    return key


@pytest.fixture
def client(local):
    client = client_of(local.master_address)
    yield client
    client.close(5.0)


@pytest.fixture
def local(start_store):
    return start_store()


@pytest.mark.parametrize("facts", MODELS.values(), ids=MODELS)
def test_old_kv_misses_in_every_tier_and_a_prompt_in_use_comes_back_without_a_prefill(start, clock, folder, facts):
    busy, other = start(**facts), start(**facts)
    serve(busy, SALT)
    clock.set(periods.end_of_period(FIRST_LABEL) - 60)
    young = stored_tokens(other, SALT)
    assert young >= WHOLE - 4

    clock.set(FIRST_LABEL.deadline)
    assert in_files(folder)
    assert stored_tokens(other, SALT) == 0

    request = arrive(busy, SALT)
    assert busy.run_to_idle() == 0
    assert busy.computed[request.request_id] < WHOLE / 2, "vLLM had the rest in its own cache"
    assert stored_tokens(other, SALT) == young
    other.assert_outputs()


def test_a_request_that_waits_beyond_its_period_hits_only_within_the_grace(start, clock, store):
    saver, late, too_late = start(), start(), start()
    serve(saver, SALT)
    arrive(late, SALT), arrive(too_late, SALT, [*PROMPT, *range(9)])
    for engine in (late, too_late):  # the first question for a request gives it its label
        engine.connector.scheduler_side.may_load(engine.requests["request 0"])
    clock.set(periods.end_of_period(FIRST_LABEL) + 60)
    assert late.run_to_idle() == WHOLE
    before = in_memory(store)
    clock.set(FIRST_LABEL.deadline - 1)
    assert too_late.run_to_idle() == 0
    assert in_memory(store) == before, "it saves nothing under its old keys"


@pytest.mark.parametrize("detail", ["period", "disk"])
def test_explain_does_not_blame_the_stores_size_for_keys_with_another_label(start, store, clock, tmp_path, detail):
    facts = {"record_dir": str(tmp_path / "logs"), "max_model_len": 1024, "num_blocks": 513}
    prompt = [number % 90 for number in range(300)]
    with mock.patch.object(requests, "WRITE_EVERY_S", 0.05):
        engine = start(master_http=f"127.0.0.1:{store.metrics_port}", **facts)
        await_first_reading(engine)
        serve(engine, SALT, prompt, disk=detail != "disk")
        clock.set(FIRST_LABEL.deadline if detail == "period" else clock() + 60)
        assert engine.scheduler.reset_prefix_cache()
        serve(engine, SALT, prompt)
        wait_until(lambda: sum(log.read_text().count("\n") for log in tmp_path.glob("logs/*.jsonl")) == 2)
    causes = json.loads(kvledger("explain", tmp_path / "logs", "--json").stdout)["causes"]
    assert {(one["cause"], one["detail"]) for one in causes} == {("new", ""), ("other_keys", detail)}


def test_write_back_drops_the_saves_of_an_ended_period(start, clock, store):
    engine = start(write_policy="write_back", num_blocks=65)
    serve(engine, SALT)
    clock.set(FIRST_LABEL.deadline)
    for number in range(15):
        serve(engine, None, [number, *PROMPT])
    assert in_memory(store)
    assert not [key for key in in_memory(store) if "_c" in key]


def test_a_clock_that_is_set_back_extends_no_deadline_and_is_reported(start, clock):
    engine = start()
    serve(engine, SALT)
    clock.set(FIRST_LABEL.deadline)
    serve(engine, "another customer")
    clock.set(FIRST_LABEL.begin + 60)
    assert stored_tokens(engine, SALT) == 0
    assert faults_of(engine) == {"clock wrong": 1}


def test_a_sweep_removes_the_expired_and_reports_and_removes_what_a_fast_clock_has_written(
    local, client, folder, clock
):
    faults, now = Faults("test"), clock()
    _, young = place(client, folder, now - SHORT_S), place(client, folder, now - SHORT_S + 50)
    lasting = KeySpace(namespace="n").object_key(shard=0, name=bytes(32))
    client.put_empty(lasting), folder.write(lasting, memoryview(b"kv"), 2)

    def sweep():
        for one in (InMemory(lambda: client), InTier(folder)):
            Sweeps(faults).sweep(one, AGE_S)
        return in_memory(local), in_files(folder)

    assert (sweep(), faults.counts()) == (({young, lasting},) * 2, {})
    early = place(client, folder, now + AGE_S / 2, AGE_S)
    assert sweep() == ({young, lasting, early},) * 2, "a process has swept in this interval"
    clock.set(now + periods.sweep_every_s(AGE_S))
    assert (sweep(), faults.counts()) == (({lasting},) * 2, {"clock wrong": 2})

    clock.set(now - AGE_S)  # as after a reboot with a wrong time
    sweep()
    assert faults.counts() == {"clock wrong": 4}


def test_a_sweep_that_fails_is_reported(start, clock):
    engine = start()
    faults = Faults("test")
    engine.clients["lookup"].remove_matching = lambda _: int(Code.RPC_FAIL)
    clock.set(FIRST_LABEL.deadline)
    Sweeps(faults).sweep(InMemory(lambda: engine.clients["lookup"]), AGE_S)
    assert faults.counts() == {"sweep failed": 1}


def test_a_sweep_that_outlasts_its_interval_keeps_the_turn_and_then_gives_it_back(client, clock):
    begun, may_end, turns = threading.Event(), threading.Event(), []
    slow = mock.Mock(wraps=client)
    slow.put_empty = lambda key: (client.put_empty(key), turns.append(key))[0]
    slow.remove_matching = lambda _: begun.set() or may_end.wait(HANG_S) * 0
    other = mock.Mock(wraps=client)
    first = call_in_thread("sweep", lambda: InMemory(lambda: slow).sweep(1, 2))
    assert begun.wait(HANG_S)
    with mock.patch.object(time, "time", FakeClock(FIRST_LABEL.begin + 100)):
        wait_until(lambda: any(label_in(key).begin == FIRST_LABEL.begin + 100 for key in turns))
        InMemory(lambda: other).sweep(1, 2)
        assert not other.remove_matching.called
        may_end.set()
        first.result(HANG_S)
        InMemory(lambda: other).sweep(1, 2)
        assert other.remove_matching.called


def test_a_read_only_tier_fails_its_sweep_only_if_expired_files_stay_for_lack_of_a_writer(client, folder, tmp_path):
    def fails():
        faults = Faults("test")
        Sweeps(faults).sweep(InTier(reader), AGE_S)
        return faults.counts() == {"sweep failed": 1}

    place(client, folder, time.time(), AGE_S)
    with read_only_view(folder.root, tmp_path / "view") as view:
        reader = DiskTier(view)
        reader.open()
        assert not fails()
        place(client, folder, time.time() - SHORT_S)
        assert fails()
        folder.note_sweep(int(time.time()))
        assert not fails()


def test_a_sweep_does_not_start_a_local_store_that_was_stopped(local):
    with live_engine(local, around=on_embedded(local.directory), max_age_s=AGE_S) as engine:
        local.stop()
        client = engine.connector.scheduler_side._lookups.client
        wait_until(lambda: client.health() != HEALTHY)
        InMemory(lambda: client).sweep(1, 2)
        assert show_local_store(load_settings({}, os.environ)) is None


def test_an_engine_says_that_the_files_of_mooncakes_ssd_tier_do_not_expire(start, caplog):
    start()
    assert "SSD tier" not in caplog.text
    start(enable_offload=True, disk_dir=None)
    assert "max_age_s cannot remove the files of Mooncake's SSD tier" in caplog.text


def test_an_idle_engine_with_its_own_master_sweeps(local, client, folder):
    with live_engine(local, max_age_s=SHORT_S, disk_dir=str(folder.root)) as engine:
        place(client, folder, time.time() - SHORT_S)
        wait_until(lambda: not (in_memory(local) or in_files(folder)))
        assert faults_of(engine) == {}


def test_the_local_store_goes_on_sweeping_when_its_engine_has_gone(local, client, folder):
    with live_engine(local, around=on_embedded(local.directory), max_age_s=SHORT_S, disk_dir=str(folder.root)):
        pass
    place(client, folder, time.time() - SHORT_S)
    wait_until(lambda: not (in_memory(local) or in_files(folder)))


def test_a_storage_node_sweeps_its_masters_memory(local, client, folder, tmp_path):
    settings = {"master_server_address": local.master_address, "global_segment_size": "16MiB", "max_age_s": SHORT_S}
    with store_service(tmp_path / "log", embedded_dir=str(tmp_path / "node"), local_hostname="127.0.0.1", **settings):
        place(client, folder, time.time() - SHORT_S)
        wait_until(lambda: not in_memory(local))


def test_one_command_removes_the_expired_where_nothing_sweeps(local, client, folder):
    make = partial(place, client, folder)
    _, young = make(time.time() - SHORT_S), make(time.time(), AGE_S)
    done = kvledger("forget", "--expired", "--disk-dir", folder.root)
    assert (done.exit_code, "1 objects removed" in done.output, "1 files removed" in done.output) == (0, True, True)
    assert in_memory(local) == in_files(folder) == {young}

    make(time.time() + 365 * AGE_S, AGE_S)
    done = kvledger("forget", "--expired", "--disk-dir", folder.root)
    assert (done.exit_code, "a clock that is ahead" in done.output) == (1, True)
    assert in_memory(local) == in_files(folder) == {young}
