"""A rank whose process is frozen in the middle of a put, on a real store."""

import contextlib
import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
import torch

from harness.cluster import used_bytes
from harness.faults import Fault
from kvledger.keys import KeySpace
from kvledger.local_store.attachment import running_local_store
from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind, Result
from kvledger.worker.transfer.save.staged import PIECE_BYTES
from tests.support.processes import freeze, frozen, wait_until
from tests.support.ranks import Rank, job, same_block

KEYS = KeySpace(namespace="ns", cache_prefix="frozen")
LIMIT_S = 300.0
QUARANTINE_S = 5.0
PAUSE_S = 61.0
"""Mooncake gives a put up after 60 seconds. It has no setting for this limit."""
BLOCK_BYTES = 256 << 10
STORE_BYTES = 3 * PIECE_BYTES // 2
BLOCKS = list(range(PIECE_BYTES // BLOCK_BYTES))
"""A job of this size is one put. Two such jobs do not fit into the store together, so the second gets space of the first."""
LARGE: dict[str, Any] = {
    "layers": 1,
    "shape": (len(BLOCKS), BLOCK_BYTES // 4),
    "staging_bytes": 4 * STORE_BYTES,
    "max_batch_bytes": STORE_BYTES,
    "quarantine_s": LIMIT_S,
}


@contextlib.contextmanager
def other_process(work: Callable[[Any, Connection], None], store) -> Iterator[tuple[int, Connection]]:
    spawn = multiprocessing.get_context("spawn")
    near, far = spawn.Pipe()
    process = spawn.Process(target=work, args=(SimpleNamespace(master_address=store.master_address), far))
    process.start()
    far.close()
    try:
        assert process.pid is not None
        yield process.pid, near
    finally:
        process.kill()
        process.join(LIMIT_S)


def receive(pipe: Connection) -> Any:
    assert pipe.poll(LIMIT_S)
    return pipe.recv()


def quarantine_a_put(store, pipe: Connection) -> None:
    rank = Rank(store, KEYS, seed=1, transfer_mode="direct", quarantine_s=QUARANTINE_S)
    rank.client.add(Fault(operation="put", code=Code.TRANSFER_FAIL))
    rank.submit(job(1, Kind.STORE, [0], [0]))
    wait_until(lambda: rank.side.snapshot().faults and not rank.threads.running())
    pipe.send("in quarantine")
    receive(pipe)
    pipe.send(rank.collect().reports)
    pipe.send([report.result for report in rank.reports()])


def test_a_quarantine_does_not_pass_while_the_rank_is_frozen(store):
    with other_process(quarantine_a_put, store) as (pid, pipe):
        receive(pipe)
        with frozen(pid):
            time.sleep(QUARANTINE_S + 0.5)
            pipe.send("report when you wake up")
        assert receive(pipe) == []
        assert receive(pipe) == [Result.INDETERMINATE]


def put_many_blocks(store, pipe: Connection) -> None:
    rank = Rank(store, KEYS, seed=2, **LARGE)
    rank.run(job(1, Kind.STORE, [0], [999]))  # the first transfer needs an answer from the store's process
    pipe.send("connected")
    receive(pipe)
    rank.submit(job(2, Kind.STORE, BLOCKS, [1000 + block for block in BLOCKS]))
    wait_until(lambda: rank.side.snapshot().quarantined_rows, LIMIT_S)
    pipe.send("Mooncake gave up")
    receive(pipe)


def changed_objects(owner: Rank, keys: list[str]) -> set[int]:
    """The objects for which Mooncake reports success and returns other KV than `owner` stored."""
    rows = torch.zeros(len(keys), BLOCK_BYTES + 16, dtype=torch.uint8)
    sizes = owner.client.get(keys, [[row.data_ptr()] for row in rows], [[row.nbytes] for row in rows])
    assert set(sizes) == {rows.shape[1]}
    stored = owner.caches["layer0"].view(torch.uint8)
    return {block for block in BLOCKS if not torch.equal(rows[block, :BLOCK_BYTES], stored[block])}


def wait_until_sockets_are_full(pid: int) -> None:
    """Mooncake has no event for "all transfers are queued". But by then its sockets have unsent bytes, and take no more."""
    seen = [0]

    def are_full() -> bool:
        ports = {one.laddr.port for one in psutil.Process(pid).net_connections("tcp")}  # the put opens new sockets
        lines = [
            line.split() for name in ("tcp", "tcp6") for line in Path("/proc/net", name).read_text().splitlines()[1:]
        ]
        seen.append(sum(int(line[4].split(":")[0], 16) for line in lines if int(line[1].split(":")[1], 16) in ports))
        return seen[-1] == seen[-2] > 0

    wait_until(are_full, pause_s=0.2)


@pytest.mark.deep
def test_objects_that_a_late_write_has_changed_are_refused(tmp_path):
    """In production the late write is a race. Here short stops of the store and of the writer fix the order."""
    keys = [str(KEYS.object_key(shard=0, name=block.to_bytes(4, "big"))) for block in BLOCKS]
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(running_local_store(tmp_path, STORE_BYTES))
        writer, pipe = stack.enter_context(other_process(put_many_blocks, store))
        owner, reader = Rank(store, KEYS, seed=1, **LARGE), Rank(store, KEYS, **LARGE)
        stack.callback(owner.side.close)
        stack.callback(reader.side.close)
        receive(pipe)

        with frozen(store.info.pid):  # the master grants the space, but the bytes stay in the writer's queue
            pipe.send("put")
            wait_until(lambda: used_bytes(store.metrics_port) > len(BLOCKS) * BLOCK_BYTES)
            wait_until_sockets_are_full(writer)
            freeze(writer)
        time.sleep(PAUSE_S)
        with frozen(store.info.pid):  # the writer revokes its put, and its queue is still full
            os.kill(writer, signal.SIGCONT)
            receive(pipe)
            freeze(writer)
        assert owner.run(job(1, Kind.STORE, BLOCKS, BLOCKS))[0].result is Result.DONE
        os.kill(writer, signal.SIGCONT)
        wait_until(lambda: len(changed_objects(owner, keys)) >= len(BLOCKS) // 4, pause_s=0.5)
        freeze(writer)
        changed = changed_objects(owner, keys)

        (report,) = reader.run(job(1, Kind.LOAD, BLOCKS, BLOCKS))

        print(f"of {len(BLOCKS)} objects {len(changed)} were changed and {len(report.bad)} refused")
        assert changed <= set(report.bad)
        assert all(same_block(reader, block, owner, block) for block in BLOCKS if block not in report.bad)
        assert reader.side.snapshot().faults == {"get wrong checksum": len(report.bad)}
        assert reader.client.exists(keys) == [int(block not in report.bad) for block in BLOCKS]
