"""An engine computes NaN. The real store gets neither that block nor the blocks on top of it, and the prompt heals.

The suite's forward never spreads a NaN, so only kvledger's own rules keep the later blocks out of the store. A NaN is either
only in the cache, where a save finds it, or only in a step's output, as with a packed cache.
"""

import threading
from unittest import mock

import pytest
import torch

from kvledger.worker.transfer.save.staged import StagedSave
from kvledger_conformance.engine.compat import STATE
from kvledger_conformance.properties import WRONG_KV
from tests.support.limits import HANG_S
from tests.support.nan import cached, faults, show_nan, stored
from tests.support.releases import until
from tests.support.secret_files import FIRST, write_secrets

NAN = torch.tensor([1.0, torch.nan]).view(torch.int64).item()
PROMPT = list(range(100, 121))
OTHER = list(range(200, 221))
DRAFT = {"draft": True}
KINDS = {
    "plain": {},
    "secret": {"secret_file": None},
    "compression": {"compression": "zstd"},
    "disk tier": {"disk_dir": None},
    "heads first": {"heads": 2},
    "heads by layer": {"heads": 2, "protocol": "rdma"},
    "two ranks": {"ranks": 2},
    "replicas": {"ranks": 2, "latent": True},
    "pipeline": {"ranks": 2, "stages": 2, "depth": 2},
    "window": {"windows": (6, None)},
    "state": {"windows": (STATE, None)},
    "draft": pytest.param(DRAFT, marks=until(33)),  # later releases refuse a draft on a CPU
}


def first_step(engine, name, prompt, max_tokens=8):
    """The ranks hold this step's saves until the next step."""
    request = engine.add(name, prompt, max_tokens)
    engine.run(lambda: request.num_computed_tokens > 0)
    engine.catch_up()
    return request


def write_nan(engine, name, token, layer=1):
    engine.past = WRONG_KV  # the engine reads its own NaN
    index, slot = divmod(token, engine.shape.block_size)
    block = engine.tables_by_group()[name][engine.shape.group(layer)][index]
    assert block
    for rank in engine.ranks:
        for place in [place for place in rank.cells if place[0] == layer][-1:]:
            rank.cells[place][block, slot] = NAN


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_nan_is_not_saved_and_the_next_computation_is(engines, kind, tmp_path):
    (tmp_path / "disk").mkdir()
    paths = {"secret_file": write_secrets(tmp_path / "secret", FIRST), "disk_dir": str(tmp_path / "disk")}
    kind = {name: paths.get(name, value) for name, value in kind.items()}
    first = engines(**kind)
    first_step(first, "faulty", PROMPT)
    write_nan(first, "faulty", 1, layer=0 if kind == DRAFT else 1)
    first.run_to_idle()
    first.await_files()
    assert faults(first)["NaN in KV"] > 0
    assert {fault for fault in faults(first) if not fault.startswith("dropped")} == {"NaN in KV", "computed on NaN"}
    assert first.connector.snapshot()["store_jobs"]["failed"] == 1
    assert not any(rank.connector.rank_side.snapshot().breakers for rank in first.ranks)
    assert cached(first) == 0
    first.assert_idle()
    if "latent" in kind:  # the other rank has saved every second block
        first.run(lambda: not first.stored_keys())

    assert first.serve("healthy", PROMPT) == 0
    second = engines(**kind)
    assert second.serve("later", PROMPT) == 20
    second.assert_outputs()


def test_the_copy_from_a_device_is_checked(engines):
    with mock.patch("kvledger.worker.memory.layout.HOST_DEVICES", ()):
        engine = engines()
    first_step(engine, "faulty", PROMPT)
    write_nan(engine, "faulty", 1)
    engine.run_to_idle()
    assert engine.stored_keys() == []


@pytest.mark.parametrize("devices", [("cpu",), ()], ids=["host", "device"])
@pytest.mark.parametrize("kind", ["plain", "heads first", "heads by layer", "window"])
def test_no_block_behind_a_nan_is_offered_to_the_store(engines, kind, devices, monkeypatch):
    monkeypatch.setattr("kvledger.worker.memory.layout.HOST_DEVICES", devices)
    monkeypatch.setattr(StagedSave, "_slot_rows", lambda *_: 1)
    engine = engines(**KINDS[kind])
    request = first_step(engine, "faulty", PROMPT)
    write_nan(engine, "faulty", 5)
    save = engine.ranks[0].connector.rank_side.threads.save
    with mock.patch.object(save.send_queue, "add", wraps=save.send_queue.add) as sent:
        engine.run_to_idle()
    layout = save.context.objects.layouts[engine.shape.group(1)]
    offered = [key for (batch,), _ in sent.call_args_list if batch.group.layout is layout for key in batch.keys]
    assert [*map(engine.hash_in, offered)] == request.block_hashes[:1]


@pytest.fixture
def copies():
    """No rank copies a block until this event is set. So the scheduler side confirms later saves before it hears of a NaN."""
    may_copy, copy = threading.Event(), StagedSave._copy

    def delayed(self, progress):
        may_copy.wait(HANG_S)
        copy(self, progress)

    with mock.patch.object(StagedSave, "_copy", delayed):
        yield may_copy
        may_copy.set()


def test_queued_saves_of_the_request_never_reach_the_store(engines, copies):
    engine = engines(max_num_batched_tokens=8)
    request = first_step(engine, "faulty", PROMPT)
    write_nan(engine, "faulty", 1)
    engine.run(request.is_finished)
    copies.set()
    engine.run_to_idle()
    assert engine.connector.snapshot()["store_jobs"]["done"] == 0
    assert engine.stored_keys() == []


def test_requests_that_hit_the_block_lose_their_kv_and_others_keep_theirs(engines, copies):
    engine = engines()
    first_step(engine, "faulty", PROMPT[:9])
    write_nan(engine, "faulty", 1)
    sequel, other = engine.add("sequel", PROMPT), engine.add("other", OTHER[:9], 2)
    engine.run(lambda: not engine.scheduler.has_unfinished_requests())
    copies.set()
    engine.run_to_idle()
    assert set(faults(engine)) == {"NaN in KV", "computed on NaN"}
    assert cached(engine) == 2
    assert engine.connector.scheduler_side.view().ledger.known == set(other.block_hashes)
    engine.run(lambda: not stored(engine, sequel.block_hashes))
    assert stored(engine, other.block_hashes) == set(other.block_hashes)


def test_nan_in_an_unsaved_output_is_evicted_when_the_next_turn_finds_it(engines):
    engine = engines()
    request = engine.add("faulty", PROMPT[:4], 8)
    engine.run(lambda: request.num_computed_tokens > 8)
    write_nan(engine, "faulty", 5)
    engine.run_to_idle()
    engine.serve("next turn", [*request.all_token_ids, 7])
    assert cached(engine) == 0
    assert stored(engine, request.block_hashes) == {request.block_hashes[0]}


def test_nan_in_a_state_keeps_an_unchecked_group_out_of_the_store(engines):
    """The attention layer stands for a packed cache."""
    with mock.patch("kvledger.cache.floats._of_attention", return_value=None):
        engine = engines(windows=(None, STATE))
    first_step(engine, "faulty", PROMPT)
    write_nan(engine, "faulty", 17)
    queue = engine.ranks[0].connector.rank_side.threads.save.send_queue
    with mock.patch.object(queue, "add", wraps=queue.add) as sent:
        engine.run_to_idle()
    assert faults(engine)["NaN in KV"] == 1
    assert not sent.called


def test_nan_in_unused_slots_refuses_nothing(engines):
    shape = {"windows": (None, STATE), "block_size": 8, "unit": 2}
    first = engines(**shape)
    for cells in first.ranks[0].cells.values():
        cells[:] = NAN
    first.serve("healthy", PROMPT[:19], 1)
    assert not faults(first)
    assert engines(**shape).serve("later", PROMPT) == 18


@until(33)
def test_nan_in_a_drafts_layer_refuses_nothing(engines):
    engine = engines(**DRAFT)
    first_step(engine, "healthy", PROMPT)
    write_nan(engine, "healthy", 1)
    engine.run_to_idle()
    assert not faults(engine)
    assert len(engine.stored_keys()) == 5


OUTPUT_KINDS = {
    "plain": {},
    "direct": {"transfer_mode": "direct"},
    "pipeline": {"ranks": 2, "stages": 2, "depth": 2},
    "state": {"windows": (STATE, None)},
    "chunks": {"max_num_batched_tokens": 8, "depth": 2},
    "no prefix cache": {"prefix_caching": False},
}


@pytest.mark.parametrize("kind", OUTPUT_KINDS.values(), ids=OUTPUT_KINDS)
def test_nan_in_the_output_keeps_only_its_request_out_of_the_store(engines, kind):
    engine = engines(**kind)
    show_nan(engine, "faulty")
    faulty, _ = engine.add("faulty", PROMPT), engine.add("other", OTHER)
    engine.run_to_idle()
    engine.assert_idle()
    assert not stored(engine, faulty.block_hashes), "wrong KV"
    assert faults(engine)["NaN in KV"] == 1
    assert engines(**kind).serve("other again", OTHER) == 20
    engine.serve("healthy", PROMPT)
    assert engines(**kind).serve("later", PROMPT) == 20


def test_nan_in_an_answer_keeps_it_out_of_the_next_turn(engines):
    engine = engines()
    show_nan(engine, "faulty", after_steps=2)
    request = engine.add("faulty", PROMPT[:4], 8)
    engine.run_to_idle()
    assert cached(engine) == 0, "wrong KV"
    assert not stored(engine, request.block_hashes[1:])


def test_write_back_saves_nothing_of_a_request_with_nan(engines):
    engine = engines(write_policy="write_back", num_blocks=65)
    show_nan(engine, "faulty", after_steps=1)
    faulty, other = engine.add("faulty", PROMPT), engine.add("other", OTHER)
    for number in range(15):
        engine.serve(f"filler {number}", [number, *PROMPT], max_tokens=1)
    assert not stored(engine, faulty.block_hashes), "wrong KV"
    assert stored(engine, other.block_hashes) == set(other.block_hashes[:5])


def test_nan_of_a_request_that_ends_before_its_output_is_not_saved(engines):
    engine = engines(depth=2)
    show_nan(engine, "faulty")
    engine.add("faulty", PROMPT)
    engine.step()
    engine.abort("faulty")
    engine.connector.scheduler_side.confirmed._writers.clear()  # the test's engine keeps the request, and vLLM would not
    engine.run_to_idle()
    assert (engine.stored_keys(), cached(engine)) == ([], 0), "wrong KV"


def test_a_save_that_has_begun_is_removed_if_the_next_step_reads_nan(engines, copies):
    engine = engines()
    show_nan(engine, "faulty", after_steps=1)
    request = engine.add("faulty", PROMPT)
    engine.run(request.is_finished)
    threads = engine.ranks[0].connector.rank_side.threads
    with mock.patch.object(threads, "discard", wraps=threads.discard) as discard:
        copies.set()
        engine.run_to_idle()
    assert discard.called, "wrong KV"
    engine.run(lambda: not engine.stored_keys())
    assert "pinned block changed" not in faults(engine)


@pytest.mark.parametrize("where", ["cache", "output"])
def test_blocks_with_nan_are_reused_last_as_in_plain_vllm(engines, where):
    """Some kernels read the unused slots of a block."""
    engine = engines()
    if where == "output":
        show_nan(engine, "faulty")
    first_step(engine, "faulty", PROMPT)
    whole_blocks = engine.tables_by_group()["faulty"][0][:5]
    if where == "cache":
        write_nan(engine, "faulty", 1)
    engine.run_to_idle()
    queue = [block.block_id for block in engine.pool.free_block_queue.get_all_free_blocks()]
    assert set(whole_blocks) <= set(queue[-7:]), "wrong KV"
    engine.assert_idle()
