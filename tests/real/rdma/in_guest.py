"""The rank side over real verbs. It runs only in the guest of test_soft_roce.py, and prints one line for each case that passes.

One process does everything, because the emulated import of PyTorch takes a minute.
"""

import itertools
import logging
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Callable
from logging.handlers import BufferingHandler
from pathlib import Path

import torch

from harness.ranks import BareRank
from kvledger.cli import app
from kvledger.keys import KeySpace
from kvledger.mooncake.host.installed import master_binary
from kvledger.mooncake.native import MooncakeClient
from kvledger.protocol import Job, Kind, Report, Result
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage
from kvledger.worker.selftest import check_round_trip
from tests.support.cuda import device as simulated

MASTER, KEYS = f"{os.environ['GUEST_ADDRESS']}:50051", KeySpace(namespace="rdma")
SOURCES, TARGETS = range(8), range(8, 16)
PACKETS = Path("/sys/class/infiniband/rxe0/ports/1/hw_counters/sent_pkts")
LIMIT_S = 800.0
"""For one wait. Mooncake gives up a call to a dead owner after 60 s."""
numbers, begun = itertools.count(1), time.monotonic()


def say(text: str) -> None:
    print(f"{time.monotonic() - begun:4.0f} s {text}", flush=True)


def until(condition: Callable[[], object], pause_s: float) -> None:
    deadline = time.monotonic() + LIMIT_S
    while not condition():
        assert time.monotonic() < deadline, f"not so after {LIMIT_S:g} s"
        time.sleep(pause_s)


class Owner:
    """`kvledger store`, forked before the ranks exist. Beside Mooncake's polling threads, its imports would take minutes."""

    def __init__(self, protocol: str) -> None:
        self._status = Path(f"/tmp/owner-{next(numbers)}")
        self._far, self._near = multiprocessing.Pipe(duplex=False)
        self.process = multiprocessing.get_context("fork").Process(target=self._run, args=(protocol,))
        self.process.start()

    def _run(self, protocol: str) -> None:
        os.environ.update(MOONCAKE_MASTER=MASTER, KVLEDGER_PROTOCOL=protocol, KVLEDGER_GLOBAL_SEGMENT_SIZE="64MiB")
        if protocol == "tcp":  # this owner polls nothing, so it may run before the threads that do
            os.nice(-19)
        if self._far.poll(3 * LIMIT_S):
            sys.argv[1:] = ["store", "--status-file", str(self._status)]
            app.main()

    def start(self) -> None:
        self._near.send("start")
        until(lambda: self._status.exists() or not self.process.is_alive(), 0.5)
        assert self.process.is_alive(), "the owner has ended"
        say("an owner has started")


class Rank(BareRank):
    """16 blocks of 64 KiB."""

    limit_s = LIMIT_S

    def __init__(self, mode: str, device: str = "cpu") -> None:
        store = {"master_server_address": MASTER, "protocol": "rdma", "mode": "standalone-store"}
        own = {"transfer_mode": mode, "staging_bytes": "32MiB", "max_batch_bytes": "8MiB", "quarantine_s": 5.0}
        patient = {"silence_timeout_s": 30.0}  # an emulated guest on a busy host must not look like a frozen owner
        storage = Storage.at_master(load_settings(store | own | patient, {}))
        client = MooncakeClient.connect(
            storage.client(), segment_bytes=0, buffer_bytes=storage.rank_buffer_bytes, name=mode
        )
        self.cache = torch.randint(1, 256, (8, 16, 2, 16, 256), dtype=torch.uint8).to(device)
        layers = {f"layer{n}": layer for n, layer in enumerate(self.cache)}
        super().__init__(storage, KEYS, client, layers, TARGETS.stop)

    def self_test(self) -> int:
        return check_round_trip(self.threads, 1 << 20, "rdma", LIMIT_S)

    def move(self, kind: Kind, blocks: range, names: tuple[bytes, ...]) -> Report:
        (report,) = self.run(Job(job_id=next(numbers), kind=kind, generation=1, block_ids=tuple(blocks), hashes=names))
        say(f"{kind.value}: {report.result.name}")
        return report

    def store(self) -> tuple[bytes, ...] | None:
        """Returns the names of the objects, if all were stored."""
        names = tuple(next(numbers).to_bytes(8) for _ in SOURCES)
        return names if self.move(Kind.STORE, SOURCES, names).result is Result.DONE else None

    def load(self, writer: "Rank", names: tuple[bytes, ...] | None) -> bool:
        """Whether all blocks arrived. Whatever the result, a block that counts as loaded must be right."""
        if names is None:
            return False
        self.cache[:, TARGETS.start :].zero_()
        report = self.move(Kind.LOAD, TARGETS, names)
        stored, loaded = writer.cache.cpu()[:, : SOURCES.stop], self.cache.cpu()[:, TARGETS.start :]
        assert all(torch.equal(stored[:, n], loaded[:, n]) for n in SOURCES if n not in report.bad), "wrong bytes"
        return report.result is Result.DONE


def round_trip(writer: Rank, reader: Rank) -> None:
    before = int(PACKETS.read_text())
    assert reader.load(writer, writer.store())
    assert int(PACKETS.read_text()) - before >= 2 * len(SOURCES) * (64 << 10) // 4096, "the bytes did not go by RDMA"


def main() -> None:
    torch.manual_seed(0)
    subprocess.Popen([master_binary(), "--enable_metric_reporting=false"], stderr=subprocess.DEVNULL)
    first, second, over_tcp = Owner("rdma"), Owner("rdma"), Owner("tcp")
    first.start()
    torch.cuda.set_stream(torch.cuda.Stream(1))
    on_gpu, ranks = Rank("staged", "cuda:1"), {mode: Rank(mode) for mode in ("staged", "direct")}
    assert [rank.self_test() for rank in (on_gpu, *ranks.values())] == [TARGETS.stop] * 3
    say("passed: self-tests")
    for (writes, writer), (reads, reader) in itertools.product(ranks.items(), repeat=2):
        round_trip(writer, reader)
        say(f"passed: {writes} to {reads}")
    round_trip(on_gpu, on_gpu)
    assert not simulated.take_races()
    say("passed: staged from a simulated GPU without dma-buf")

    stored = {mode: rank.store() for mode, rank in ranks.items()}
    assert all(stored.values())
    second.start()
    first.process.kill()
    first.process.join(LIMIT_S)
    for mode, rank in ranks.items():
        assert not rank.load(rank, stored[mode])
    for mode, rank in ranks.items():
        until(lambda rank=rank: rank.load(rank, rank.store()), 2.0)  # type: ignore[misc]
        say(f"passed: {mode} with a killed owner")

    over_tcp.start()
    logging.getLogger("kvledger.worker.selftest").addHandler(warnings := BufferingHandler(100))
    on_gpu.self_test()
    assert any("only some memory owners" in record.getMessage() for record in warnings.buffer)
    say("passed: a warning about an owner that uses TCP")


if __name__ == "__main__":
    if not PACKETS.exists():
        sys.exit("this program runs only in the guest: ./dev test --deep tests/real/rdma")
    sys.excepthook = lambda *error: (sys.__excepthook__(*error), os._exit(1))
    main()
    os._exit(0)  # the guest's end is the end of all its processes
