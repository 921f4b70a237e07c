"""Engines with bf16 KV and default settings, on a real local store."""

import re
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest
import torch

from bench import simulated_kv
from bench.engine import BenchEngine
from bench.harness import KVLEDGER
from bench.prompts import prompt_of
from kvledger.mooncake.master_http import list_keys, read_metrics
from kvledger.worker.memory.packing import has_fast_path
from kvledger_conformance.engine.compat import Shape
from tests.support.secret_files import FIRST, write_secrets

pytestmark = [
    pytest.mark.mooncake_interface,
    pytest.mark.skipif(not has_fast_path(), reason="this processor does not pack"),
]

BLOCKS, HEADS = 12, 4
SHAPE = Shape(
    num_blocks=32,
    block_size=16,
    layers=tuple(f"layer{i}" for i in range(8)),
    heads=HEADS,
    cell_floats=64,
    bf16=True,
    max_model_len=256,
    max_num_batched_tokens=256,
)
PROMPT = prompt_of(1, BLOCKS * SHAPE.block_size + 1)


class Engine:
    """The writer's cache has values, and that of any other engine is empty."""

    def __init__(self, stack, *, ranks=1, writes=False, **settings):
        kv = simulated_kv.memory((8, SHAPE.num_blocks, HEADS, 16, 256), torch.bfloat16)
        self.caches = [one.contiguous() * writes for one in kv.chunk(ranks, dim=2)]
        left = iter(self.caches)
        shape = replace(SHAPE, ranks=ranks)
        self.engine = BenchEngine(KVLEDGER, shape, memory=lambda _: next(left), decline_slow_loads=False, **settings)
        stack.enter_context(closing(self.engine))

    def serve(self):
        """The tokens that have hit, and the bytes of the prompt's blocks."""
        tables = []
        self.engine.on_step = lambda step: tables.extend(new.block_ids[0] for new in step.output.scheduled_new_reqs)
        request = self.engine.add(PROMPT)
        self.engine.run()
        self.engine.await_files()
        kv = torch.cat(self.caches, dim=2)[:, tables[0][:BLOCKS]]
        return self.engine.hit_tokens[request.request_id], kv.view(torch.int16).numpy().tobytes()


@pytest.fixture
def store(start_store):
    return start_store(global_segment_size=64 << 20)


@pytest.fixture
def start(store):
    with ExitStack() as stack:
        yield lambda **options: Engine(stack, **options)


def test_the_store_holds_1_4_times_as_much_and_its_objects_have_one_size(start, store):
    _, kv = start(writes=True).serve()
    used = read_metrics(f"127.0.0.1:{store.info.metrics_port}")["allocated_bytes"]
    assert len(list_keys(store.info.metrics_port)) == BLOCKS
    assert used == BLOCKS * (176 << 10) < len(kv) / 1.4


@pytest.mark.parametrize("secret", ["auto", "off"])
@pytest.mark.parametrize(
    ("writer", "reader"),
    [
        ({}, {}),
        ({}, {"shared_memory": False}),
        ({}, {"ranks": 2}),
        ({"ranks": 4}, {"shared_memory": False}),
        ({}, {"ranks": 2, "shared_memory": False}),
        ({}, {"compression": "off"}),
        ({"compression": "off"}, {"ranks": 2}),
    ],
    ids=str,
)
def test_a_hit_has_the_bytes_that_were_saved(start, secret, writer, reader):
    _, kv = start(writes=True, store_secret=secret, **writer).serve()
    assert start(store_secret=secret, **reader).serve() == (len(PROMPT) - 1, kv)


@pytest.mark.parametrize("has_secret_file", [False, True])
def test_files_are_packed_and_hit(start, tmp_path, has_secret_file):
    settings = {"disk_dir": str(tmp_path / "disk")}
    if has_secret_file:
        write_secrets(tmp_path / "secret", FIRST)
        settings["secret_file"] = str(tmp_path / "secret")
    writer = start(writes=True, **settings)
    _, kv = writer.serve()
    sizes = [file.stat().st_size for file in (tmp_path / "disk").rglob("kvl[46]@*")]
    assert (len(sizes), len(set(sizes))) == (BLOCKS, 1)
    assert sum(sizes) < len(kv) / 1.4
    rank = writer.engine.ranks[0].rank_side.parts
    assert rank.client.remove_by_prefix(rank.keys.prefix(), force=True) == BLOCKS
    assert start(**settings).serve() == (len(PROMPT) - 1, kv)


def test_a_direct_engine_reads_no_packed_object_and_removes_none(start):
    plain = {"store_secret": "off"}
    _, kv = start(writes=True, **plain).serve()
    assert start(transfer_mode="direct", **plain).serve()[0] == 0
    assert start(**plain).serve() == (len(PROMPT) - 1, kv)


def test_the_log_counts_packed_blocks(start):
    texts = [start(**own).engine.connector.scheduler_side.store_size_text for own in ({}, {"compression": "off"})]
    packed, plain = (int(re.search(r"about ([\d,]+) tokens", text)[1].replace(",", "")) for text in texts)
    assert packed / plain == pytest.approx(256 / 176, rel=0.01)
