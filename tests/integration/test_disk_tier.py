"""The folder through the real connector, behind vLLM's scheduler and on real stores."""

import contextlib
import logging
import os
import random
import subprocess
import threading
import time
from pathlib import Path

import pytest
from typer.testing import CliRunner

from harness.faults import Fault
from kvledger.cli.app import app
from kvledger.local_store.attachment import running_local_store
from kvledger.mooncake.codes import Code
from kvledger.observe.state import Problem, State
from kvledger.scheduler.lookup.load_cost import SLOW_IN_A_ROW
from kvledger.tiers.disk.tier import DiskTier
from tests.support.fleets import faults_of, keys_in, random_prompt
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.processes import wait_until
from tests.support.users import needs_root
from tests.support.volumes import small_volume
from tests.support.watched import file_of

HIT, BLOCKS = 16, 5
LONG = {"num_blocks": 257, "max_model_len": 512, "max_num_batched_tokens": 512}


@pytest.fixture
def with_folder(engines, folder):
    return lambda **facts: engines(disk_dir=str(folder.root), **facts)


def serve(engine, prompt, name=None):
    """Returns the tokens that came from the store, once the files are up to date."""
    hit = engine.serve(name or f"r{len(engine.requests)}", prompt)
    engine.await_files()
    return hit


@contextlib.contextmanager
def hanging(monkeypatch, method):
    """Every call of this method of a folder waits until the block ends."""
    reached, over, real = threading.Event(), threading.Event(), getattr(DiskTier, method)

    def waits(*arguments, **named):
        reached.set()
        over.wait(HANG_S)
        return real(*arguments, **named)

    monkeypatch.setattr(DiskTier, method, waits)
    try:
        yield reached
    finally:
        over.set()


@pytest.mark.parametrize(
    "facts",
    [{}, {"ranks": 2}, {"compression": "zstd"}, {"integrity": "off"}, {"transfer_mode": "direct"}],
    ids=str,
)
def test_a_prompt_comes_from_its_files_and_then_lies_in_memory_again(with_folder, folder, facts):
    first = with_folder(**facts)
    serve(first, PROMPT)
    saved = set(first.plain_keys())
    assert keys_in(folder) == saved
    assert len(saved) >= BLOCKS
    first.forget_objects()

    second = with_folder(**facts)
    assert serve(second, PROMPT) == HIT
    second.assert_outputs()
    assert set(second.plain_keys()) == saved
    assert "compression" in facts or second.poisoned() == []


def test_two_pods_with_separate_stores_hit_each_others_prompts(with_folder, folder, tmp_path):
    """The pods also have different tensor parallel sizes."""
    here = with_folder(heads=4)
    with (
        running_local_store(tmp_path / "other", 64 << 20) as store,
        live_engine(store, cache_prefix=here.cache_prefix, disk_dir=str(folder.root), heads=4, ranks=2) as there,
    ):
        serve(here, random_prompt(1))
        serve(there, random_prompt(2))
        assert (serve(there, random_prompt(1)), serve(here, random_prompt(2))) == (HIT, HIT)
        here.assert_right()
        there.assert_right()


def test_a_hit_may_begin_in_memory_and_go_on_in_the_folder(with_folder):
    first = with_folder()
    serve(first, PROMPT, "a")
    later = [key for key in first.stored_keys() if first.hash_in(key) == first.requests["a"].block_hashes[2]]
    assert first.clients["rank0"].remove_by_prefix(later[0], force=True) == 1
    second = with_folder()
    assert serve(second, PROMPT) == HIT
    second.assert_right()


def test_a_healthy_hit_from_both_tiers_logs_no_error(with_folder, tmp_path_factory, capfd):
    serve(with_folder(), PROMPT)
    engine = with_folder(around=on_embedded(tmp_path_factory.mktemp("local"), embedded_linger_s=0))
    assert serve(engine, PROMPT[:9]) == 8  # these blocks go to the local store's memory
    assert engine.scheduler.reset_prefix_cache()
    capfd.readouterr()
    assert serve(engine, PROMPT) == HIT
    engine.assert_outputs()
    assert "OBJECT_NOT_FOUND" not in capfd.readouterr().err


def test_what_a_full_store_refuses_still_gets_its_files(with_folder, folder):
    engine = with_folder()
    engine.clients["rank0"].add(Fault(operation="put", code=int(Code.NO_AVAILABLE_HANDLE)))
    serve(engine, PROMPT)
    assert (engine.stored_keys(), len(keys_in(folder))) == ([], BLOCKS)


@pytest.mark.long
def test_on_a_full_volume_four_ranks_hit_the_last_30_prompts(with_folder, folder):
    """The volume holds 48 prompts."""
    prompts = [random_prompt(seed) for seed in range(80)]
    with small_volume(folder.root, 4 << 20):
        engine = with_folder(ranks=4, heads=4, disk_size="1GiB")
        for prompt in prompts:
            serve(engine, prompt)
        engine.forget_objects()
        assert [serve(engine, prompt) for prompt in prompts[-30:]] == [HIT] * 30
        assert faults_of(engine) == {}
        engine.assert_outputs()


def test_an_engine_that_moves_nothing_notes_no_use(with_folder, folder):
    engine = with_folder(role="kv_consumer", enable_lookup=False)
    engine.serve("a", PROMPT)
    assert (engine.connector.snapshot()["faults"], keys_in(folder)) == ({}, set())


class TestUse:
    def test_a_hit_in_vllms_own_cache_counts_and_the_first_block_is_the_newest(self, with_folder, folder):
        engine = with_folder()
        serve(engine, PROMPT, "a")
        serve(engine, random_prompt(1))
        assert serve(engine, PROMPT) == 0
        newest = sorted(keys_in(folder), key=lambda key: -os.stat(folder.path(key)).st_mtime_ns)[:BLOCKS]
        assert [key.rpartition("@")[2] for key in newest] == [
            h.hex() for h in engine.requests["a"].block_hashes[:BLOCKS]
        ]

    @pytest.mark.parametrize("writer", [{}, {"transfer_mode": "direct", "store_secret": "off"}], ids=str)
    def test_a_hit_in_memory_writes_the_missing_files(self, engines, with_folder, folder, writer):
        engines(**writer).serve("a", PROMPT)
        second = with_folder(**writer)
        assert serve(second, PROMPT) == HIT
        assert keys_in(folder) == set(second.plain_keys())
        second.forget_objects()
        third = with_folder(**writer)
        assert serve(third, PROMPT) == HIT
        third.assert_right()

    def test_a_turn_marks_only_its_new_files_until_the_earlier_marks_have_aged(self, with_folder, folder, monkeypatch):
        engine, touched, touch = with_folder(**LONG, disk_size="16MiB"), [], DiskTier.touch
        chat = random.Random(0).choices(range(100, 400), k=401)
        serve(engine, chat[:361])
        monkeypatch.setattr(DiskTier, "touch", lambda self, key, *at: touched.append(key) or touch(self, key, *at))
        serve(engine, chat)
        assert len(set(touched)) == 10, "the turn's new blocks"
        folder.write("kvl2@other@r0@g0@00", memoryview(bytes(1 << 20)), 1 << 20)
        serve(engine, chat)
        assert len(set(touched)) == 100
        folder.clear(bool)
        serve(engine, chat)
        assert len(keys_in(folder)) == 100, "fresh marks hide no missing files"

    def test_after_the_clock_was_set_back_a_turn_marks_all_its_files_again(self, with_folder, folder, monkeypatch):
        engine = with_folder(**LONG)
        chat = random.Random(0).choices(range(100, 400), k=401)
        serve(engine, chat[:361])
        monkeypatch.setattr(time, "time_ns", lambda real=time.time_ns: real() - 3600 * 10**9)
        serve(engine, chat)
        assert max(entry.used_at for entry in folder.entries()) <= time.time_ns() / 10**9


class TestRemoval:
    @pytest.mark.parametrize("damage", ["zeros", "cut", "longer", "swapped"])
    def test_a_changed_file_is_computed_and_written_again(self, with_folder, folder, damage):
        first = with_folder()
        serve(first, PROMPT, "a")
        key, other = (
            next(k for k in keys_in(folder) if k.endswith(h.hex())) for h in first.requests["a"].block_hashes[1:3]
        )
        right = file_of(folder, key)
        wrong = {
            "zeros": bytes(len(right)),
            "cut": right[:-1],
            "longer": right + b"x",
            "swapped": file_of(folder, other),
        }
        with open(folder.path(key), "wb") as file:
            file.write(wrong[damage])
        first.forget_objects()
        serve(second := with_folder(), PROMPT)
        second.assert_right()
        assert file_of(folder, key) == right

    @pytest.mark.parametrize("torn", [bytes, lambda size: b"x" * (size // 2)], ids=["zeros", "cut"])
    def test_after_a_power_cut_one_request_heals_all_files_of_its_prompt(self, with_folder, folder, torn):
        small = LONG | {"staging_bytes": "64KiB", "max_batch_bytes": "4KiB"}
        first, document = with_folder(**small), random.Random(0).choices(range(100, 400), k=401)
        serve(first, document)
        for entry in folder.entries():
            Path(folder.path(entry.key)).write_bytes(torn(entry.size))
        first.forget_objects()
        serve(with_folder(**small), document)
        first.forget_objects()
        third = with_folder(**small)
        assert serve(third, document) == 400
        assert third.ranks[0].connector.rank_side.snapshot().faults == {}
        third.assert_outputs()


class TestBadDisk:
    def test_a_hung_lookup_costs_only_the_folders_hits(self, with_folder, monkeypatch):
        serve(with_folder(), PROMPT)
        engine = with_folder()
        with hanging(monkeypatch, "has") as reached:
            assert serve(engine, [*PROMPT[:HIT], *random_prompt(1)]) == HIT
            assert reached.is_set()
            assert serve(engine, random_prompt(2)) == 0
        lookups = engine.connector.snapshot()["lookups"]
        assert (lookups["timed_out"], lookups["breakers"], lookups["faults"]) == (
            0,
            {"disk lookup breaker opened": 1},
            {"disk slow": 1},
        )

    def test_slow_loads_from_the_disk_leave_the_hits_from_memory_alone(self, with_folder):
        first = with_folder()
        serve(first, random_prompt(1), "disk")
        first.forget_objects()
        serve(first, random_prompt(2))
        engine = with_folder()
        disk = engine.connector.scheduler_side._hits._cost(engine.connector.scheduler_side.tiers[0].tier)
        disk.begin(HIT, float("inf"))
        for _ in range(SLOW_IN_A_ROW):
            disk.took(HIT, 100.0)
        assert (serve(engine, random_prompt(1)), serve(engine, random_prompt(2))) == (0, HIT)
        engine.assert_right()

    @needs_root
    def test_a_strangers_folder_gives_and_takes_nothing_until_it_is_repaired(self, with_folder, folder, caplog):
        first = with_folder()
        serve(first, PROMPT)
        first.forget_objects()
        before = keys_in(folder)
        os.chown(folder.root, 4713, 4713)

        caplog.set_level(logging.INFO, "kvledger")
        engine = with_folder(breaker_open_s=0.05)
        assert [serve(engine, prompt) for prompt in (PROMPT, random_prompt(1))] == [0, 0]
        assert keys_in(folder) == before
        assert f"sudo chown 0 {folder.root}" in caplog.text

        os.chown(folder.root, 0, 0)
        wait_until(lambda: caplog.text.count("answers, and is in use") >= 2)  # the scheduler and the rank
        serve(engine, random_prompt(2))
        assert keys_in(folder) > before

    def test_a_folder_that_is_opened_to_all_gives_no_hit_until_it_is_adopted(self, with_folder, folder, caplog):
        caplog.set_level(logging.INFO, "kvledger")
        engine = with_folder(breaker_open_s=0.05)
        first = with_folder()
        serve(first, PROMPT)
        first.forget_objects()
        before = keys_in(folder)
        subprocess.run(["chmod", "-R", "777", folder.root], check=True)
        assert serve(engine, PROMPT) == 0
        assert Problem(State.LIMITED, "disk_unavailable") in engine.connector.scheduler_side.cache_problems()
        assert f"kvledger store adopt {folder.root}" in caplog.text
        assert keys_in(folder) == before

        engine.forget_objects()
        assert CliRunner().invoke(app, ["store", "adopt", str(folder.root)]).exit_code == 0
        wait_until(lambda: "answers, and is in use" in caplog.text)
        assert serve(with_folder(), PROMPT) == HIT

    def test_a_folder_that_cannot_be_made_costs_only_its_hits(self, engines, tmp_path, caplog):
        (tmp_path / "file").touch()
        serve(engines(disk_dir=str(tmp_path / "file" / "disk")), PROMPT)
        engine = engines(disk_dir=str(tmp_path / "file" / "disk"))
        assert serve(engine, PROMPT) == HIT
        engine.assert_right()
        assert engine.ranks[0].connector.rank_side.snapshot().faults.keys() == {"disk error"}


def test_files_are_not_touched_until_a_loaded_request_has_had_time_for_its_first_token(with_folder, monkeypatch):
    serve(with_folder(), PROMPT)
    engine, touched, touch = with_folder(), [], DiskTier.touch
    keepers = [rank.connector.rank_side.keepers[0] for rank in engine.ranks]
    monkeypatch.setattr(DiskTier, "touch", lambda self, key, *at: touched.append(key) or touch(self, key, *at))
    monkeypatch.setattr("kvledger.worker.transfer.keeper.writes.LONGEST_PAUSE_S", 60.0)
    monkeypatch.setattr("kvledger.worker.side.AFTER_LOAD_S", 60.0)
    assert engine.serve("hit", PROMPT[: HIT + 1]) == HIT  # this request saves nothing
    assert not keepers[0].wait_idle(0.3)
    assert touched == []
    monkeypatch.setattr("kvledger.worker.side.AFTER_LOAD_S", 0.0)
    assert all(keeper.wait_idle(HANG_S) for keeper in keepers)
    assert touched
