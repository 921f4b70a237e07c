"""A long hit on the code path of a GPU, whose batches each cost interpreter time."""

import random

import pytest

from kvledger.worker.memory import layout
from kvledger.worker.memory.checksum import KeyedChecksum
from tests.support.live import live_engine, on_embedded

BLOCK, BLOCKS = 16, 120
OBJECT_BYTES = 256 + 16
SIZE = {"block_size": BLOCK, "num_blocks": 130, "max_model_len": 2048, "max_num_batched_tokens": 2048}
PROMPT = random.Random(0).choices(range(100, 400), k=BLOCK * BLOCKS + 1)


@pytest.fixture
def batches(monkeypatch):
    """The sizes of the batches."""
    sizes, scatter = [], layout.CacheLayout.scatter
    monkeypatch.setattr(layout, "HOST_DEVICES", ())
    monkeypatch.setattr(layout.CacheLayout, "scatter", lambda *given: sizes.append(len(given[1])) or scatter(*given))
    return sizes


@pytest.mark.parametrize("threads", [2, 8])
def test_more_threads_do_not_make_the_batches_small(start_store, tmp_path, batches, monkeypatch, threads):
    monkeypatch.setattr("kvledger.worker.transfer.load.loads.TURN_WAIT_S", 30.0)
    rows = {"staging_bytes": 2 * 50 * OBJECT_BYTES, "max_batch_bytes": 10 * OBJECT_BYTES, "load_threads": threads}
    around = on_embedded(tmp_path / "store", global_segment_size="16MiB")
    with live_engine(start_store(), around=around, **SIZE, **rows) as engine:
        monkeypatch.delattr(KeyedChecksum, "_sums")  # it takes the lock for each object
        engine.serve("saves", PROMPT)
        assert engine.scheduler.reset_prefix_cache()
        batches.clear()
        assert engine.serve("hits", PROMPT) == BLOCK * BLOCKS
        engine.assert_outputs()
    assert batches == [10] * 12
