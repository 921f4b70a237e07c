"""A CUDA device and the local store: puts from page-locked shared memory, and loads of several pieces on three lanes."""

import contextlib
import importlib.util
import itertools
import threading

import pytest

from kvledger.keys import COMPRESSED, ENCRYPTED, KeySpace
from kvledger.observe.metrics import SHARED_BYTES
from kvledger.protocol import Result
from kvledger.secret import Secret
from kvledger.worker.fence import Fence
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.one_pass import OnePass
from kvledger.worker.transfer.load.into_blocks import BlockWriter
from kvledger.worker.transfer.load.pieces import Pieces
from tests.real.gpu import scenarios
from tests.support.limits import HANG_S
from tests.support.ranks import LAYERS, SHAPE, make_caches
from tests.support.secret_files import FIRST

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("vllm"), reason="a pack has only the rank side's packages")


@pytest.fixture(params=[{}, {"format": COMPRESSED}], ids=["plain", "compressed"])
def rank(request, tmp_path, monkeypatch):
    from tests.integration.test_shared_memory import LocalRank

    monkeypatch.setattr(Pieces, "_bounds", lambda _, group: range(len(group.positions) + 1))  # a piece for each object
    keys, caches = KeySpace(namespace="gpu", **request.param), make_caches("cuda", None, LAYERS, SHAPE)
    with contextlib.closing(LocalRank(tmp_path, keys=keys, caches=caches)) as made:
        yield made


def test_jobs_wait_for_the_forwards_before_them(rank):
    scenarios.jobs_between_forwards(rank)
    counted = rank.side.meter.take({})
    assert all(counted.get(SHARED_BYTES.series("0", operation)) for operation in ("put", "get")), counted


@pytest.mark.parametrize("rank", [{"format": ENCRYPTED, "secrets": (Secret(FIRST),)}], ids=["encrypted"], indirect=True)
@pytest.mark.parametrize("scenario", [scenarios.jobs_between_forwards, scenarios.copies_beside_the_forward])
def test_encrypted_jobs_wait_for_earlier_forwards_and_run_beside_the_next(rank, simulated, scenario):
    scenario(rank)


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
