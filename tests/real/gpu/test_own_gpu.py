"""A rank makes no CUDA call on GPU 0, which belongs to another rank. Mooncake's wheel for CUDA is real, and CUDA is simulated.

The store has its own processes and shares no memory, so all bytes go through Mooncake's transport, as to another host.
"""

import contextlib
import ctypes
import logging
import sys

import pytest

from harness.cluster import Cluster, running_cluster
from harness.ranks import BareRank
from kvledger.mooncake import own_gpu
from kvledger.mooncake.host.installed import import_store
from kvledger.mooncake.join import join_for_engine
from kvledger.mooncake.linked_calls import address_of, call_pointer
from kvledger.mooncake.native import MooncakeClient
from kvledger.mooncake.selftest import self_test
from kvledger.runtime.background import call_within
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage
from tests.real.gpu import scenarios
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.ranks import BLOCKS, LAYERS, SHAPE, make_caches

STORE_BYTES = 64 << 20


@pytest.fixture
def mooncake(simulated, monkeypatch):
    """Mooncake's library as in a new process, and its path. Earlier tests have wrapped its calls."""
    path = sys.modules[import_store().MooncakeDistributedStore.__module__].__file__
    library = ctypes.CDLL(path)
    pointer = call_pointer(library, path, own_gpu.FUNCTION)
    earlier, pointer.value = pointer.value, address_of(library, own_gpu.FUNCTION)
    monkeypatch.setattr(own_gpu, "_handled", set())
    simulated.calls_without_device.value = 0
    yield library, path
    pointer.value = earlier


@pytest.fixture
def cluster(simulated, tmp_path_factory):
    """It starts only where these tests run, because a pack for a real GPU cannot start a storage node."""
    with running_cluster(tmp_path_factory.mktemp("cluster"), STORE_BYTES) as running:
        yield running


def storage_on(cluster, **more):
    given = {"master_server_address": cluster.master_address, "global_segment_size": 0, "staging_bytes": "64MiB"}
    return Storage.at_master(load_settings(given | more, {}))


@contextlib.contextmanager
def rank_on(cluster, keys, **more):
    storage = storage_on(cluster, **more)
    client = join_for_engine(
        MooncakeClient.connect,
        storage.client(),
        name="rank1",
        keys=keys,
        late_test=lambda joined: self_test(joined, keys),
    )
    rank = BareRank(storage, keys, client, make_caches("cuda", None, LAYERS, SHAPE), BLOCKS)
    with contextlib.closing(rank.side):
        yield rank


def start_and_transfer(rank):
    assert self_test(rank.client, rank.keys)
    scenarios.self_test(rank)
    scenarios.jobs_between_forwards(rank)


@pytest.mark.parametrize("mode", ["staged", "direct"])
def test_both_self_tests_and_all_transfers_stay_on_the_ranks_gpu(simulated, mooncake, cluster, keys, mode):
    with rank_on(cluster, keys, transfer_mode=mode) as rank:
        start_and_transfer(rank)
    assert simulated.calls_without_device.value == 0


def test_so_does_a_rank_that_joins_late_in_another_thread(simulated, mooncake, keys, tmp_path):
    with (
        contextlib.closing(Cluster(tmp_path, STORE_BYTES)) as late,
        rank_on(late, keys, start_without_store=True) as rank,
    ):
        assert not rank.client.has_joined()
        late.start_master()
        late.start_owner()
        wait_until(lambda: rank.client.health() == 0)
        scenarios.jobs_between_forwards(rank)
    assert simulated.calls_without_device.value == 0


def test_a_process_that_only_looks_up_needs_no_gpu(simulated, mooncake, cluster, keys):
    """Like the scheduler's process, this thread has no CUDA context."""

    def look_up():
        client = join_for_engine(MooncakeClient.connect, storage_on(cluster).client(), name="lookup", keys=keys)
        key = keys.absent_key()
        answers = [client.exists([key]), client.probe([key]), [client.put_empty(key)], client.remove([key])]
        client.close(HANG_S)
        return answers

    assert call_within("scheduler", look_up, HANG_S) == [[0]] * 4
    assert (simulated.calls_without_device.value, own_gpu._handled) == (0, set())


def test_without_the_wrapper_mooncake_uses_gpu_0_and_the_rank_warns(
    simulated, mooncake, cluster, keys, monkeypatch, caplog
):
    def forbidden(*_):
        raise PermissionError("no executable memory")

    monkeypatch.setattr(own_gpu, "Compiled", forbidden)
    with caplog.at_level(logging.WARNING, own_gpu.logger.name), rank_on(cluster, keys) as rank:
        start_and_transfer(rank)
    assert simulated.calls_without_device.value > 0
    assert caplog.text.count("0.5 GB of GPU 0") == 1


def test_a_pointer_that_somebody_else_has_changed_stays_as_it_is(mooncake, caplog):
    library, path = mooncake
    pointer, foreign = call_pointer(library, path, own_gpu.FUNCTION), address_of(library, "cudaGetLastError")
    pointer.value = foreign
    with caplog.at_level(logging.WARNING, own_gpu.logger.name):
        own_gpu.keep_on_this_gpu(import_store().MooncakeDistributedStore)
    assert pointer.value == foreign
    assert "another library has replaced" in caplog.text


def test_only_the_whole_name_of_a_function_finds_its_pointer(mooncake):
    library, path = mooncake
    with pytest.raises(LookupError, match="no pointer"):
        call_pointer(library, path, "cudaPointerGet")
