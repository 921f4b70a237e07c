"""A CUDA device and the local store: puts from page-locked shared memory, and loads of several pieces on three lanes."""

import contextlib
import importlib.util

import pytest

from kvledger.keys import COMPRESSED, KeySpace
from kvledger.observe.metrics import SHARED_BYTES
from kvledger.worker import threads
from tests.gpu import scenarios
from tests.support.ranks import LAYERS, OBJECT_BYTES, SHAPE, make_caches

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("vllm"), reason="a pack has only the rank side's packages")


@pytest.fixture(params=[{}, {"format": COMPRESSED}], ids=["plain", "compressed"])
def rank(request, tmp_path, monkeypatch):
    from tests.integration.test_shared_memory import LocalRank

    monkeypatch.setattr(threads, "PIECE_BYTES", OBJECT_BYTES)
    keys, caches = KeySpace(namespace="gpu", **request.param), make_caches("cuda", None, LAYERS, SHAPE)
    with contextlib.closing(LocalRank(tmp_path, keys=keys, caches=caches)) as made:
        yield made


def test_jobs_wait_for_the_forwards_before_them(rank):
    scenarios.jobs_between_forwards(rank)
    counted = rank.side.meter.take({})
    assert all(counted.get(SHARED_BYTES.series("0", operation)) for operation in ("put", "get")), counted


def test_copies_run_beside_the_forward(rank, simulated):
    scenarios.copies_beside_the_forward(rank)
