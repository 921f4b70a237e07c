"""Shared memory between ranks and the local store: bytes cross no socket, and every accident costs hits at most."""

import contextlib
import ctypes
import inspect
import logging
import mmap
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
import torch

from harness.ranks import BareRank
from kvledger.keys import Form, Heads, KeySpace
from kvledger.local_store import memory_files
from kvledger.local_store.attachment import ensure_local_store, find_local_store, resize_local_store
from kvledger.local_store.daemon_socket import MEMORY_REQUEST, socket_name
from kvledger.local_store.owners import has_spare_core
from kvledger.local_store.rejoin import rejoining
from kvledger.mooncake.join import join_for_engine
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from kvledger.observe import metrics
from kvledger.protocol import Kind, Result
from kvledger.settings.loading import load_settings
from kvledger.worker.build import share_memory
from kvledger.worker.transfer.threads import staged as staged_threads
from tests.support import ranks
from tests.support.limits import HANG_S
from tests.support.processes import frozen, wait_until
from tests.support.ranks import OBJECT_BYTES, job, same_block

pytestmark = [pytest.mark.mooncake_interface, pytest.mark.starts_first]

KEYS = KeySpace(namespace="ns")
ALL = list(range(ranks.BLOCKS))


def local_settings(folder, **extra):
    store = {"embedded_dir": str(folder), "global_segment_size": "32MiB", "embedded_linger_s": 0}
    rank = {"staging_bytes": "1MiB", "max_batch_bytes": "256KiB", "breaker_failures": 99}
    return load_settings(store | rank | extra, {})


class LocalRank(BareRank):
    """A rank that finds the local store as an engine does."""

    def __init__(self, folder, *, seed=None, keys=KEYS, rank=0, caches=None, **extra):
        self.own = local_settings(folder, **extra)
        self.attachment = ensure_local_store(self.own)
        storage = self.attachment.storage(self.own)
        connect = rejoining(MooncakeClient.connect, self.attachment)
        client = join_for_engine(
            connect,
            storage.client(),
            segment_bytes=0,
            buffer_bytes=0,
            name="test",
            local_store_runs=self.attachment.alive,
        )
        self.shared = share_memory(self.attachment, storage, client, rank)
        caches = caches or ranks.make_caches("cpu", seed, ranks.LAYERS, ranks.SHAPE)
        super().__init__(storage, keys, client, caches, ranks.BLOCKS, rank=rank, shared=self.shared, load_threads=3)
        self.side.meter.on = True
        self.ids, self.rank = iter(range(1, 10**6)), rank

    def move(self, kind, blocks=ALL, **extra):
        (report,) = self.run(job(next(self.ids), kind, blocks, blocks, **extra))
        return report

    def shared_bytes(self, operation):
        """Since the last call."""
        return self.side.meter.take({}).get(metrics.SHARED_BYTES.series(str(self.rank), operation), 0)

    def close(self):
        self.side.close()
        self.attachment.release()


def ranks_of_a_test(folder, request, monkeypatch):
    """Yields a function that makes ranks with the test's own keys. Closes the ranks afterwards."""
    monkeypatch.setattr(staged_threads, "PIECE_BYTES", 2 * OBJECT_BYTES)
    made = []

    def make(keys=KEYS, **extra):
        made.append(LocalRank(folder, keys=replace(keys, cache_prefix=request.node.name), **extra))
        return made[-1]

    yield make
    closing = [threading.Thread(target=rank.close) for rank in made]  # each client needs a second to end
    for thread in closing:
        thread.start()
    for thread in closing:
        thread.join(HANG_S)


@pytest.fixture(scope="module")
def common_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("store")
    store = ensure_local_store(local_settings(folder))
    yield folder
    store.stop()


@pytest.fixture
def local(common_folder, request, monkeypatch):
    """Ranks on the module's store."""
    yield from ranks_of_a_test(common_folder, request, monkeypatch)


@pytest.fixture
def alone(tmp_path, request, monkeypatch):
    """Ranks on a new store, for a test that harms the daemon or looks into it."""
    yield from ranks_of_a_test(tmp_path, request, monkeypatch)
    if (store := find_local_store(local_settings(tmp_path))) is not None:
        store.stop()


def mapped(name, pid="self"):
    """The inodes of the memory files that a process has mapped."""
    return {
        line.split()[4] for line in Path(f"/proc/{pid}/maps").read_text().splitlines() if f"kvledger-{name}" in line
    }


def equal(a, b, blocks=ALL):
    return all(same_block(a, block, b, block) for block in blocks)


def test_a_save_and_a_hit_cross_no_socket(alone):
    writer, reader = alone(seed=1), alone(load_timeout_s=10)
    assert writer.move(Kind.STORE).result is Result.DONE
    with frozen(writer.attachment.info.pid):  # only the daemon could send the bytes
        assert reader.move(Kind.LOAD).result is Result.DONE
    assert equal(writer, reader)
    assert writer.shared_bytes("put") == reader.shared_bytes("get") == len(ALL) * (OBJECT_BYTES + 16)
    connections = psutil.Process(writer.attachment.info.pid).net_connections("tcp")
    listening = {one.laddr.port for one in connections if one.status == psutil.CONN_LISTEN}
    assert [one for one in connections if one.raddr and one.laddr.port in listening] == []


def test_a_rank_collects_its_heads_from_the_objects_of_a_larger_engine_through_shared_memory(local):
    whole = ranks.make_caches("cpu", 1, ranks.LAYERS, ranks.SHAPE)
    for rank in range(2):
        caches = {name: cache[:, rank : rank + 1].contiguous() for name, cache in whole.items()}
        local(keys=replace(KEYS, heads=Heads(2, 2)), rank=rank, caches=caches).move(Kind.STORE)
    reader = local(keys=replace(KEYS, heads=Heads(2, 1)))
    assert reader.move(Kind.LOAD, forms=(Form(of=2),) * len(ALL)).result is Result.DONE
    assert all(torch.equal(reader.caches[name], cache) for name, cache in whole.items())
    assert reader.shared_bytes("get") == len(ALL) * (OBJECT_BYTES + 32)


def test_heads_of_another_tensor_parallel_size_come_through_shared_memory(local):
    writer = local(seed=1, keys=replace(KEYS, heads=Heads(2, 1)))
    caches = {name: torch.zeros_like(cache[:, 1:]) for name, cache in writer.caches.items()}
    reader = local(keys=replace(KEYS, heads=Heads(2, 2)), rank=1, caches=caches)
    writer.move(Kind.STORE)
    assert reader.move(Kind.LOAD, forms=(Form(of=1),) * len(ALL)).result is Result.DONE
    assert all(torch.equal(caches[name], cache[:, 1:]) for name, cache in writer.caches.items())
    assert reader.shared_bytes("get") == len(ALL) * (OBJECT_BYTES // 2 + 16)


def test_an_object_without_a_sum_of_its_bytes_comes_over_tcp(local, caplog):
    caplog.set_level(logging.INFO)
    writer, reader = local(seed=1, transfer_mode="direct"), local()
    writer.move(Kind.STORE)
    assert (reader.move(Kind.LOAD).result, reader.shared_bytes("get")) == (Result.DONE, 0)
    assert equal(writer, reader)
    assert (caplog.text.count("are read over TCP"), caplog.text.count("needs staged transfers")) == (1, 1)


def test_an_object_that_is_evicted_and_overwritten_during_its_read_is_a_miss(alone):
    writer, reader = alone(seed=1), alone()
    writer.move(Kind.STORE, [3])
    locate = reader.client.locate

    def locate_and_lose(keys):
        found = locate(keys)
        writer.client.remove(keys)
        writer.move(Kind.STORE, [4])
        assert locate(reader.keys.object_keys(shard=0, names=[(4).to_bytes(4, "big")])) == found, (
            "the memory has a new object"
        )
        return found

    reader.client.locate = locate_and_lose
    assert reader.move(Kind.LOAD, [3]).bad == (0,)
    assert not any(cache.any() for cache in reader.caches.values())
    assert list(reader.side.snapshot().faults) == ["get OBJECT_NOT_FOUND"]


@pytest.mark.parametrize("path", ["one pass", "as on a GPU", "without the loop"])
@pytest.mark.parametrize("lost", [0, 2, 3])
def test_only_an_object_that_has_changed_comes_over_tcp(local, monkeypatch, lost, path):
    monkeypatch.setattr(staged_threads, "PIECE_BYTES", 4 * OBJECT_BYTES)
    writer, reader, blocks = local(seed=1), local(staging_bytes="2MiB"), [5, 2, 7, 1]
    for context in (rank.side.threads.save.context for rank in (writer, reader)):
        context.objects.layouts[0].via_buffer = path == "as on a GPU"
        assert context.objects.one_pass
        if path == "without the loop":
            context.objects.one_pass.clear()
    writer.move(Kind.STORE)
    locate = reader.client.locate

    def locate_another(keys):
        found = locate(keys)
        found[lost] = found[lost - 1]
        return found

    reader.client.locate = locate_another
    assert reader.move(Kind.LOAD, blocks).result is Result.DONE
    assert equal(writer, reader, blocks)
    assert not any(cache[[b for b in ALL if b not in blocks]].any() for cache in reader.caches.values())
    assert reader.shared_bytes("get") == 3 * (OBJECT_BYTES + 16)


@pytest.mark.parametrize("accident", ["killed", "shrunk", "grown"])
def test_an_accident_of_the_daemon_during_loads_costs_hits_at_most_and_leaves_no_memory(alone, accident):
    writer, reader = alone(seed=1), alone()
    writer.move(Kind.STORE)
    before = mapped("store") & mapped("store", writer.attachment.info.pid)  # earlier tests may have left other stores
    assert before
    locate, once = reader.client.locate, threading.Lock()

    def locate_and_strike(keys):
        found = locate(keys)
        if once.acquire(blocking=False):
            if accident == "killed":
                os.kill(writer.attachment.info.pid, signal.SIGKILL)
                wait_until(lambda: not writer.attachment.alive())
            else:
                resize_local_store(writer.own, (16 if accident == "shrunk" else 48) << 20, may_empty=True)
        return found

    reader.client.locate = locate_and_strike
    report = reader.move(Kind.LOAD)
    assert equal(writer, reader, [block for block in ALL if block not in report.bad])
    if accident == "grown":
        assert report.result is Result.DONE
    else:
        wait_until(lambda: not mapped("store") & before)  # the writer is idle, and must let go all the same
    if accident == "shrunk":
        assert not mapped("store", writer.attachment.info.pid) & before

    def works_again():
        reader.overwrite(ALL)
        reader.shared_bytes("get")
        results = writer.move(Kind.STORE).result, reader.move(Kind.LOAD).result
        return results == (Result.DONE, Result.DONE) and reader.shared_bytes("get") > len(ALL) * OBJECT_BYTES

    wait_until(works_again)
    assert equal(writer, reader)


def test_a_put_to_a_frozen_daemon_keeps_its_staging_memory(alone, monkeypatch):
    monkeypatch.setattr("kvledger.local_store.shared_memory.PUT_TIMEOUT_S", 0.2)
    writer = alone(seed=1)
    with frozen(writer.attachment.info.pid):
        assert writer.move(Kind.STORE, [1]).result is Result.INDETERMINATE
    assert writer.side.snapshot().quarantined_rows == 1


RANK = """
import ctypes, sys
from kvledger.settings.loading import load_settings
from kvledger.local_store.attachment import find_local_store
from kvledger.local_store.shared_memory import SharedMemory
shared = SharedMemory(None, find_local_store(load_settings({"embedded_dir": sys.argv[1]}, {})).connect_for_memory, "child")
staging = shared.allocate(96 << 20)
shared.start()
print(shared.put(["key"], [ctypes.addressof(staging) + (80 << 20)], [1 << 20], keep=False), flush=True)
sys.stdin.read()
"""


def test_a_killed_rank_leaves_no_memory_in_the_daemon(alone, tmp_path):
    daemon = alone().attachment.info.pid
    wait_until(lambda: len(mapped("staging", daemon)) == 1)
    with subprocess.Popen(
        [sys.executable, "-c", RANK, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as rank:
        assert (rank.stdout.readline(), len(mapped("staging", daemon))) == (b"[0]\n", 2)
        rank.kill()
    wait_until(lambda: len(mapped("staging", daemon)) == 1)


@pytest.mark.skipif(
    subprocess.run(["unshare", "-m", "true"], check=False).returncode != 0, reason="needs a mount namespace"
)
def test_the_size_of_dev_shm_does_not_matter(tmp_path):
    start = "from kvledger.local_store.attachment import running_local_store\nimport sys\n"
    script = f"{start}with running_local_store(sys.argv[1], 128 << 20):\n    exec({RANK!r})"
    line = 'mount -t tmpfs -o size=64m none /dev/shm && exec "$@"'
    command = ["unshare", "-m", "sh", "-c", line, "sh", sys.executable, "-c", script, tmp_path]
    assert subprocess.run(command, input=b"", capture_output=True, timeout=120, check=True).stdout == b"[0]\n"


def ask_for_memory(name):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(HANG_S)
        connection.connect(name)
        with contextlib.suppress(ConnectionError):
            connection.sendall(MEMORY_REQUEST)
            return socket.recv_fds(connection, 4096, 8)[1]
    return []


def test_a_rank_cannot_write_or_shrink_the_memory_of_the_store(common_folder):
    (descriptor,) = ask_for_memory(socket_name(common_folder))
    with os.fdopen(descriptor, "rb"):
        with pytest.raises(PermissionError):
            mmap.mmap(descriptor, 0)
        with pytest.raises(PermissionError):
            os.truncate(f"/proc/self/fd/{descriptor}", 0)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as another user")
def test_another_user_gets_no_memory(common_folder):
    script = f"""
import contextlib, os, socket
MEMORY_REQUEST, HANG_S = {MEMORY_REQUEST!r}, {HANG_S}
{inspect.getsource(ask_for_memory)}
for user in (0, 65534):
    os.seteuid(user)
    print(len(ask_for_memory({socket_name(common_folder)!r})))
"""
    assert subprocess.check_output([sys.executable, "-c", script], timeout=120) == b"1\n0\n"


def test_the_daemon_takes_its_pages_before_the_first_put(alone):
    daemon = psutil.Process(alone(global_segment_size="256MiB").attachment.info.pid)
    wait_until(lambda: daemon.memory_info().shared >= 256 << 20)


@pytest.mark.parametrize(("text", "spare"), [("9 9 9 4/80 7", True), ("0 0 0 5/80 7", False), ("", True)])
def test_pages_are_touched_at_full_speed_only_on_a_spare_core(tmp_path, monkeypatch, text, spare):
    monkeypatch.setattr(os, "cpu_count", lambda: 4)
    (tmp_path / "loadavg").write_text(text)
    assert has_spare_core(tmp_path / "loadavg") is spare


def test_evictions_do_not_fill_the_log_of_the_store(alone, tmp_path):
    rank = alone(seed=1, global_segment_size="16MiB", refused_retry_s=1)
    for number in range(80):
        rank.run(job(1000 + number, Kind.STORE, ALL, [100 * number + block for block in ALL]))
    assert len(list_keys(rank.attachment.metrics_port)) < 40 * len(ALL)
    assert "EVICT" not in (tmp_path / "daemon.log").read_text()


def test_a_huge_page_does_not_count_twice_in_the_memory_of_the_daemon():
    mapping = memory_files.Mapping(descriptor := memory_files.create("probe", 4 << 20), writable=True)
    os.close(descriptor)
    mapping.buffer()[5] = 7
    mapping.make_huge(0)
    assert (kilobytes("Rss", mapping), mapping.buffer()[5]) == (0, 7)


def test_a_rank_maps_the_store_in_huge_pages(alone):
    probe = memory_files.Mapping(descriptor := memory_files.create("probe", memory_files.HUGE_PAGE), writable=True)
    os.close(descriptor)
    memory_files.touch(probe.address, probe.size)
    if ctypes.CDLL(None).madvise(ctypes.c_void_p(probe.address), probe.size, 25):  # MADV_COLLAPSE
        pytest.skip("this kernel makes no huge pages of shared memory")
    rank = alone(seed=1)
    wait_until(lambda: kilobytes("RssShmem", file=f"/proc/{rank.attachment.info.pid}/status") >= 32 << 10)
    assert (rank.move(Kind.STORE).result, rank.move(Kind.LOAD).result) == (Result.DONE, Result.DONE)
    assert kilobytes("ShmemPmdMapped", rank.shared._view.spans[0][1]) > 0


def kilobytes(field, mapping=None, file="/proc/self/smaps_rollup"):
    """A figure of the whole process, or of one mapping."""
    text = Path("/proc/self/smaps" if mapping else file).read_text()
    text = text.partition(f"\n{mapping.address:x}-")[2] if mapping else text
    return int(re.search(rf"^{field}:\s+(\d+)", text, re.MULTILINE)[1])


PRIVATE_MEMORY = """
import sys, torch
from tests.integration.test_shared_memory import ALL, Kind, LocalRank, Result, job, kilobytes
caches = {f"layer{i}": torch.ones(len(ALL), 8, 16, 128) for i in range(32)}
rank = LocalRank(sys.argv[1], caches=caches, global_segment_size="512MiB", staging_bytes="32MiB", max_batch_bytes="8MiB")
before = kilobytes("Anonymous")
for kind in (Kind.STORE, Kind.LOAD):
    jobs = [job(next(rank.ids), kind, ALL, [100 * number + block for block in ALL]) for number in range(12)]
    assert {report.result for report in rank.run(*jobs)} == {Result.DONE}
print(kilobytes("Anonymous") - before, rank.shared._staging.size >> 10, int(rank.shared_bytes("get")) >> 20)
rank.close()
"""


def test_a_rank_needs_no_more_memory_than_staging_bytes(tmp_path):
    command, root = [sys.executable, "-c", PRIVATE_MEMORY, tmp_path], Path(__file__).parents[2]
    output = subprocess.run(command, cwd=root, capture_output=True, timeout=180, check=True).stdout
    private_kb, shared_with_daemon_kb, loaded_mb = map(int, output.split())
    assert loaded_mb == 288
    assert private_kb + shared_with_daemon_kb <= 32 << 10


@pytest.mark.parametrize("mode", ["staged", "direct"])
@pytest.mark.parametrize("size", [OBJECT_BYTES // 2, OBJECT_BYTES + 4096], ids=["short", "long"])
def test_an_object_of_a_wrong_size_is_removed(local, mode, size):
    reader = local(transfer_mode=mode, quarantine_s=0.2)
    keys, junk = reader.keys.object_keys(shard=0, names=[(3).to_bytes(4, "big")]), torch.ones(size, dtype=torch.uint8)
    reader.client.register(junk.data_ptr(), size)
    assert reader.client.put(keys, [[junk.data_ptr()]], [[size]]) == [0]
    assert (reader.move(Kind.LOAD, [3]).bad, reader.client.exists(keys)) == ((0,), [0])
