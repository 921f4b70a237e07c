"""Copies are right whatever the process has switched on in PyTorch. docs/internals/cuda.md has the review of each operator."""

import contextlib

import pytest
import torch

from kvledger.protocol import Result
from kvledger.worker.memory import staging
from kvledger.worker.memory.head_layouts import HeadsFirst
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.streams import CopyStreams
from tests.real.gpu import scenarios
from tests.support.limits import HANG_S

LAYERS, BLOCKS, HEADS, TOKENS, CONTENT = 3, 6, 2, 4, 32
LOADED, COMPUTED = [4, 1], 2


@contextlib.contextmanager
def switched(switch, on, off):
    switch(on)
    try:
        yield
    finally:
        switch(off)


def deterministic():
    return switched(torch.use_deterministic_algorithms, True, False)


def without_waits():
    return switched(torch.cuda.set_sync_debug_mode, "error", "default")


SWITCHES = {
    "deterministic": deterministic,
    "sync debug mode": without_waits,
    "default device": lambda: torch.device("cuda"),
    "default type": lambda: switched(torch.set_default_dtype, torch.bfloat16, torch.float32),
}


def cache_and_layout(order: str, *, heads_first: bool) -> tuple[torch.Tensor, CacheLayout]:
    """The cache is seen as [layer, block, head, token, content], and lies in memory in vLLM's `order`."""
    sizes = dict(zip("LBHNC", (LAYERS, BLOCKS, HEADS, TOKENS, CONTENT), strict=True))
    cache = torch.zeros([sizes[name] for name in order], dtype=torch.uint8, device="cuda")
    cache = cache.permute([order.index(name) for name in "LBHNC"])
    layout = CacheLayout.from_tensors({f"layer{number}": layer for number, layer in enumerate(cache)}, BLOCKS)
    layout = HeadsFirst(layout.layers, HEADS) if heads_first else layout
    layout.streams = CopyStreams(layout.device, 1, HANG_S)
    torch.cuda.synchronize()
    return cache, layout


def awkward_rows(layout: CacheLayout) -> torch.Tensor:
    """As float64, some words are infinite. Arithmetic on complex numbers would turn their neighbours into NaN."""
    words = torch.arange(len(LOADED) * layout.object_bytes // 8, dtype=torch.float64, device="cpu")
    words[::3] = torch.inf
    return words.view(torch.uint8).view(len(LOADED), -1)


@pytest.mark.parametrize("switch", SWITCHES)
@pytest.mark.parametrize("heads_first", [False, True])
@pytest.mark.parametrize("order", ["LBNHC", "LBHNC", "BLNHC"])
def test_copies_touch_only_their_own_blocks_and_keep_each_bit(order, heads_first, switch):
    cache, layout = cache_and_layout(order, heads_first=heads_first)
    rows = awkward_rows(layout)
    read = torch.zeros_like(rows)
    torch.cuda._sleep(scenarios.SLOW_CYCLES)
    cache[:, COMPUTED].fill_(7)  # on the simulated device, a copy that touches this block is a race
    with SWITCHES[switch]():
        layout.scatter(LOADED, rows)
        layout.gather(LOADED, read)
        layout.clear(LOADED)
    assert read.equal(rows), "wrong bytes"
    expected = torch.zeros(cache.shape, dtype=torch.uint8)
    expected[:, COMPUTED] = 7
    assert cache.cpu().equal(expected), "wrong bytes"


@pytest.mark.parametrize("switch", [deterministic, without_waits])
@pytest.mark.parametrize("mode", ["staged", "direct"])
def test_a_running_rank_stores_and_loads_after_a_switch(make_rank, mode, switch):
    rank = make_rank(device="cuda", transfer_mode=mode)
    with switch():
        results = scenarios.store(rank, 1) + scenarios.load(rank, 1)
    assert results == [Result.DONE] * 2
    assert scenarios.holds(rank, scenarios.TARGETS, 1), "wrong bytes"


def test_pytorch_page_locks_staging_memory_also_if_the_default_device_is_the_gpu(monkeypatch, caplog):
    monkeypatch.setattr(staging, "_page_lock", lambda _buffer, _owner: False)
    with torch.device("cuda"):
        staging.StagingArea(total_bytes=64, batch_bytes=64, object_bytes=64, pin_memory=True, quarantine_s=1)
    assert "cannot be page-locked" not in caplog.text


def test_the_simulated_device_rewrites_a_target_with_gaps_in_deterministic_mode(simulated):
    cache, layout = cache_and_layout("LBHNC", heads_first=False)
    blocks, ids = cache.transpose(0, 1), torch.tensor(LOADED).cuda()
    values = blocks[: len(LOADED)].clone()
    torch.cuda.synchronize()
    cache[:, COMPUTED].fill_(7)
    with deterministic(), layout.streams.borrowed():
        blocks.index_copy_(0, ids, values)
    assert "is not ordered after fill_" in simulated.take_races()[0]


def test_the_simulated_device_reports_a_ranks_operator_that_nobody_has_reviewed(simulated, monkeypatch):
    _, layout = cache_and_layout("LBHNC", heads_first=False)
    monkeypatch.setattr(simulated, "REVIEWED", simulated.REVIEWED - {"index_select"})
    layout.gather(LOADED, awkward_rows(layout))
    assert [name.split()[0] for name in simulated.take_unreviewed()] == ["index_select"]
