"""A CUDA device and the local store: puts from page-locked shared memory, and loads of several pieces on three lanes."""

import contextlib
import itertools
import threading
from dataclasses import replace

import pytest
import torch

from harness.ranks import BareRank
from kvledger.keys import COMPRESSED, ENCRYPTED, PACKED
from kvledger.mooncake.encrypted import encrypted
from kvledger.mooncake.native import MooncakeClient
from kvledger.observe.metrics import SHARED_BYTES
from kvledger.protocol import Result
from kvledger.secret import Secret
from kvledger.settings.loading import load_settings
from kvledger.worker.fence import Fence
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.one_pass import OnePass
from kvledger.worker.transfer.load.into_blocks import BlockWriter
from kvledger.worker.transfer.load.pieces import Pieces
from scripts.gpu_check.ranks import shared_memory
from tests.real.gpu import scenarios
from tests.support.limits import HANG_S
from tests.support.ranks import BLOCKS, LAYERS, SHAPE, make_caches
from tests.support.secret_files import FIRST

UNENCRYPTED = {"plain": {}, "compressed": {"format": COMPRESSED}}
WITH_SECRET = {
    "default": {"format": PACKED, "store_secrets": (Secret(FIRST),)},
    "secret_file": {"format": ENCRYPTED, "secrets": (Secret(FIRST),)},
}
FORMS = UNENCRYPTED | WITH_SECRET


@pytest.fixture(params=UNENCRYPTED)
def rank(request, store, keys, monkeypatch):
    """It is built without vLLM, so that these tests also run from a pack."""
    monkeypatch.setattr(Pieces, "_bounds", lambda _, group: range(len(group.positions) + 1))  # a piece for each object
    keys, caches = replace(keys, **FORMS[request.param]), make_caches("cpu", None, LAYERS, SHAPE)
    dtype = torch.bfloat16 if keys.format == PACKED else torch.float32
    caches = {name: cache.to(dtype).to("cuda") for name, cache in caches.items()}
    storage = store.storage(load_settings({"staging_bytes": "1MiB", "max_batch_bytes": "256KiB"}, {}))
    client = MooncakeClient.connect(storage.client(), segment_bytes=0, buffer_bytes=0, name="test")
    client = encrypted(client, keys, storage.settings)
    made = BareRank(storage, keys, client, caches, BLOCKS, shared=shared_memory(store, client), load_threads=3)
    made.side.meter.on = True
    with contextlib.closing(made.side):
        yield made


@pytest.mark.parametrize("rank", FORMS, indirect=True)
def test_jobs_wait_for_the_forwards_before_them(rank):
    scenarios.jobs_between_forwards(rank)
    counted = rank.side.meter.take({})
    assert all(counted.get(SHARED_BYTES.series("0", operation)) for operation in ("put", "get")), counted
    assert (rank.threads.packed_share() < 1) == (rank.keys.format == PACKED)


@pytest.mark.parametrize("rank", FORMS, indirect=True)
def test_copies_run_beside_the_forward(rank, simulated):
    scenarios.copies_beside_the_forward(rank)


def test_the_store_is_read_before_the_wait_for_the_previous_step(rank, simulated, monkeypatch):
    """Each lane has its piece checked in staging memory when the blocks become free."""
    assert scenarios.store(rank, 1) == [Result.DONE]
    order = {}

    def noting(name, call):
        def noted(*arguments, **options):
            order.setdefault(threading.get_ident(), []).append(name)
            return call(*arguments, **options)

        return noted

    monkeypatch.setattr(Fence, "wait", noting("wait", Fence.wait))
    monkeypatch.setattr(OnePass, "load_rows", noting("check", OnePass.load_rows))
    monkeypatch.setattr(OnePass, "check", noting("check", OnePass.check))
    assert scenarios.load(rank, 1) == [Result.DONE]
    assert scenarios.holds(rank, scenarios.TARGETS, 1)
    assert [event for lane in order.values() for event in lane] == ["check", "wait"] * len(scenarios.TARGETS)


def test_the_next_piece_is_read_while_the_device_copies_the_last_piece(rank, simulated, monkeypatch):
    assert scenarios.store(rank, 1) == [Result.DONE]
    synchronize, fill = CacheLayout._synchronize, BlockWriter.fill
    pieces, next_is_ready, first, overlapped = itertools.count(1), threading.Event(), threading.Lock(), []

    def counted_fill(*arguments):
        if next(pieces) == 3:  # one more than the lanes that may have begun at once
            next_is_ready.set()
        fill(*arguments)

    def slow_first_copy(layout):
        if first.acquire(blocking=False):
            overlapped.append(next_is_ready.wait(HANG_S))
        synchronize(layout)

    monkeypatch.setattr(BlockWriter, "fill", counted_fill)
    monkeypatch.setattr(CacheLayout, "_synchronize", slow_first_copy)
    assert scenarios.load(rank, 1) == [Result.DONE]
    assert overlapped == [True]
