"""A request computes NaN on a hit. Only that request suffers, and a client cannot flush a shared prefix again and again.

The suite's forward shows NaN only where a test asks for it. So no second NaN helps kvledger to keep suspect KV out of the store.
"""

import os
import threading
from unittest import mock

import pytest

from kvledger.keys import Note, group_in, is_note
from kvledger.mooncake.master_http import list_keys
from kvledger.scheduler import suspects
from kvledger.scheduler.suspects import KEPT, MOST_REMOVALS, REMOVED
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.store.batches import StoreBatches
from kvledger_conformance.engine.compat import STATE
from tests.support.limits import HANG_S
from tests.support.nan import cached, faults, show_nan, stored
from tests.support.secret_files import FIRST, write_secrets

PROMPT = list(range(100, 121))
OTHER = list(range(200, 221))
HIT = 20
KINDS = {
    "plain": {},
    "direct": {"transfer_mode": "direct"},
    "two ranks": {"ranks": 2},
    "replicas": {"ranks": 2, "latent": True},
    "pipeline": {"ranks": 2, "stages": 2, "depth": 2},
    "window": {"windows": (6, None)},
    "state": {"windows": (STATE, None)},
    "tail": {"windows": (None, STATE), "block_size": 8, "unit": 2},
}


def serve(engine, prompt=PROMPT):
    """Returns the tokens that vLLM has not computed."""
    name = f"r{len(engine.requests)}"
    engine.serve(name, prompt, max_tokens=1)
    return len(prompt) - engine.computed[name]


def suffer(engine, prompt=PROMPT):
    show_nan(engine, f"r{len(engine.requests)}")
    return serve(engine, prompt)


def await_removal(engine):
    engine.await_files()
    for rank in engine.ranks:
        rank.connector.rank_side.threads.await_discards(HANG_S)


def blocks_in(folder):
    return {entry.key for entry in folder.entries() if not is_note(entry.key)}


@pytest.mark.parametrize("source", ["store", "local prefix cache"])
@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_the_hit_of_a_request_with_nan_is_computed_again(engines, kind, source, caplog):
    writer = engines(**kind)
    serve(writer, OTHER)
    others = set(writer.stored_keys())
    serve(writer)
    victim = engines(**kind) if source == "store" else writer
    assert suffer(victim) == HIT
    await_removal(victim)
    unread_states = int("unit" in kind)  # the writer has also saved the state at its last whole block
    assert len(set(victim.stored_keys()) - others) == unread_states, "wrong KV"
    assert faults(victim)[REMOVED] > 0
    assert f"{REMOVED}, {faults(victim)[REMOVED]} times since the last line: request 'r" in caplog.text

    assert serve(victim) == 0, "wrong KV"
    later = engines(**kind)
    assert (serve(later), serve(later, OTHER)) == (HIT, HIT)
    victim.assert_idle()


@pytest.mark.parametrize("case", ["both tiers", "only files", "secret_file", "another size", "engine that only loads"])
def test_the_hit_leaves_every_tier(engines, case, tmp_path):
    settings = {"disk_dir": str(tmp_path / "disk"), "heads": 4}
    if case == "secret_file":
        settings["secret_file"] = write_secrets(tmp_path / "secret", FIRST)
    folder, writer = DiskTier(tmp_path / "disk"), engines(**settings)
    serve(writer)
    writer.await_files()
    assert len(blocks_in(folder)) == 5
    if case == "only files":
        writer.forget_objects()
    differences = {"another size": {"ranks": 2}, "engine that only loads": {"role": "kv_consumer"}}
    victim = engines(**settings, **differences.get(case, {}))
    assert suffer(victim) == HIT
    await_removal(victim)
    assert (writer.stored_keys(), blocks_in(folder)) == ([], set()), "wrong KV"


def test_a_retry_does_not_overtake_the_removal(engines):
    serve(engines())
    victim, may_remove, remove = engines(), threading.Event(), StoreBatches.remove

    def delayed(self, keys):
        may_remove.wait(HANG_S)
        remove(self, keys)

    with mock.patch.object(StoreBatches, "remove", delayed):
        try:
            assert (suffer(victim), serve(victim)) == (HIT, 0), "wrong KV"
        finally:
            may_remove.set()


def test_a_program_that_ends_after_the_nan_still_removes_the_hit(engines):
    """An engine inside a program steps after its last request only for as long as kvledger asks for that."""
    serve(writer := engines())
    victim, is_closing, remove = engines(), threading.Event(), StoreBatches.remove
    rank, is_closed = victim.ranks[0].connector.rank_side, threading.Event()

    def delayed(self, keys):
        is_closing.wait(HANG_S)
        is_closed.wait(0.5)  # only a rank that does not wait for the removal gets that far
        remove(self, keys)

    show_nan(victim, "victim")
    with mock.patch.object(StoreBatches, "remove", delayed):
        victim.run(victim.add("victim", PROMPT, 1).is_finished)
        victim.run(lambda: not victim.connector.scheduler_side._engine._events.needs_step())
        is_closing.set()
        rank.close()
        is_closed.set()
    await_removal(victim)
    assert writer.stored_keys() == [], "wrong KV"


def test_the_engine_loads_the_blocks_again_when_it_has_saved_them_anew(engines):
    serve(engine := engines())
    suffer(engine)
    await_removal(engine)
    serve(engine)
    assert engine.scheduler.reset_prefix_cache()
    assert serve(engine) == HIT


def test_blocks_that_the_request_has_saved_before_its_nan_are_removed(engines):
    engine = engines()
    request = engine.add("faulty", PROMPT, 40)
    engine.run(lambda: request.num_output_tokens > 2)
    assert engine.ranks[0].connector.rank_side.wait_idle(HANG_S)
    engine.run(lambda: engine.connector.snapshot()["store_jobs"].get("done"))
    assert len(engine.stored_keys()) == 5
    show_nan(engine, "faulty")
    engine.run_to_idle()
    await_removal(engine)
    assert engine.stored_keys() == [], "wrong KV"


def test_an_open_save_of_the_hit_is_undone(engines):
    engine, may_copy, copy = engines(), threading.Event(), StagedSave._copy

    def delayed(self, progress):
        may_copy.wait(HANG_S)
        copy(self, progress)

    with mock.patch.object(StagedSave, "_copy", delayed):
        try:
            engine.run(engine.add("writer", PROMPT, 1).is_finished)
            show_nan(engine, "victim")
            engine.run(engine.add("victim", PROMPT, 1).is_finished)
            engine.step()
            await_removal(engine)
        finally:
            may_copy.set()
        engine.run_to_idle()
    await_removal(engine)
    assert engine.stored_keys() == [], "wrong KV"
    assert "pinned block changed" not in faults(engine)


@pytest.mark.parametrize("kind", ["plain", "direct", "two ranks", "replicas", "window", "disk tier"])
def test_no_other_engine_saves_its_cached_copy_again(engines, kind, tmp_path):
    # Such an engine waits for its rechecks, so the first request after the removal saves.
    settings = KINDS.get(kind, {"disk_dir": str(tmp_path)}) | {"lookup_async": False}
    writer, victim = engines(**settings), engines(**settings)
    serve(writer)
    writer.await_files()
    suffer(victim)
    await_removal(victim)
    assert serve(writer) == HIT
    writer.await_files()
    assert (writer.stored_keys(), blocks_in(DiskTier(tmp_path))) == ([], set()), "wrong KV"
    assert faults(writer)["dropped: suspect KV"] > 0

    assert serve(writer) == 0
    assert serve(engines(**settings)) == HIT
    writer.assert_right()


def test_an_engine_without_a_copy_saves_what_it_computes(engines):
    serve(victim := engines())
    suffer(victim)
    await_removal(victim)
    assert [serve(engines()), serve(engines())] == [0, HIT]


def test_write_back_drops_an_old_copy_and_saves_a_new_one(engines):
    def push_out(first):
        for number in range(first, first + 15):
            serve(lazy, [number, *PROMPT])

    lazy, victim = engines(write_policy="write_back", num_blocks=65), engines()
    serve(lazy)
    hashes = lazy.requests["r0"].block_hashes
    serve(victim)
    suffer(victim)
    await_removal(victim)
    push_out(0)
    assert not stored(lazy, hashes), "wrong KV"
    assert serve(lazy) == 0
    push_out(20)
    assert stored(lazy, hashes) == set(hashes)


def test_a_client_flushes_a_shared_prefix_only_a_few_times_in_an_hour(engines, monkeypatch):
    def flushes(number):
        suffer(engine, [*PROMPT[:HIT], number])
        await_removal(engine)
        is_flushed = not engine.stored_keys()
        assert serve(engine) == (0 if is_flushed else HIT)
        return is_flushed

    serve(engine := engines())
    assert [flushes(number) for number in range(8)] == [True] * MOST_REMOVALS + [False] * (8 - MOST_REMOVALS)
    assert (faults(engine)[REMOVED], faults(engine)[KEPT]) == (5 * MOST_REMOVALS, 5 * (8 - MOST_REMOVALS))

    longer = [*PROMPT[:HIT], *OTHER]
    serve(engine, longer)
    suffer(engine, longer)
    await_removal(engine)
    assert (len(engine.stored_keys()), cached(engine)) == (5, 5), "only the blocks behind the prefix go"

    monkeypatch.setattr(suspects, "PERIOD_S", 0.0)
    assert flushes(9)


def test_a_burst_of_requests_with_nan_counts_as_one_removal(engines):
    serve(engine := engines())
    for number in range(5):
        show_nan(engine, f"victim {number}")
        engine.add(f"victim {number}", [*PROMPT, number], 1)
    engine.run_to_idle()
    assert (faults(engine)[REMOVED], faults(engine)[KEPT]) == (5, 0)


def test_the_notes_of_a_customer_have_its_label(engines):
    """So `kvledger forget` removes them with the blocks."""
    engine = engines()
    show_nan(engine, "victim")
    for name in ("writer", "victim"):
        engine.add(name, PROMPT, 1).cache_salt = "customer"
        engine.run_to_idle()
    await_removal(engine)
    keys = [key for key in list_keys(engine.store.metrics_port) if engine.cache_prefix in key]
    assert [(group_in(key), "_c" in key.rsplit("@", 4)[1]) for key in keys] == [(Note.SUSPECT, True)] * 5


def test_after_a_wrong_object_in_the_memory_the_wrong_files_go_and_the_right_ones_stay(engines, tmp_path):
    folder, writer = DiskTier(tmp_path), engines(disk_dir=str(tmp_path))
    serve(writer)
    writer.await_files()
    files = blocks_in(folder)
    damaged = min(files)
    os.truncate(folder.path(damaged), 10)
    reader = engines(disk_dir=str(tmp_path), role="kv_consumer")
    with mock.patch("kvledger.worker.transfer.load.loads.BlockWriter.from_rows", return_value=[]):
        assert serve(reader) == 0
    reader.await_files()
    assert faults(reader)["get wrong checksum"] > 0
    assert blocks_in(folder) == files - {damaged}
