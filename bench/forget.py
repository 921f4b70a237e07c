"""The time of `kvledger forget` and of a sweep in a large store, against a removal by hand: `find` and the master's search.

A hundred customers own equal shares of the objects. Each object is empty, and lies both in the memory and in a file whose name is
in the page cache. The command is timed as a whole, with its start and its wait for the engines. Meanwhile a thread asks the master
for one key after the other, as the lookups of an engine do.
"""

import os
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.harness import Findings, Options
from kvledger.cli.stored import connected
from kvledger.expiry import periods
from kvledger.expiry.sweep import InMemory, InTier, Place
from kvledger.keys import KeySpace
from kvledger.labels import Label, customer_of
from kvledger.local_store.attachment import running_local_store
from kvledger.mooncake.native import MooncakeClient
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier

CUSTOMERS, AGE_S = 100, 366 * 86_400
SPACE = KeySpace(namespace="0" * 16)


def run(options: Options) -> Findings:
    rows = [
        "| objects | `forget`, s (worst) | by hand, s | ratio | sweep: memory, s | sweep: disk, s | slowest lookup, ms |",
        "|" + 7 * " ---: |",
    ]
    for objects in (2000,) if options.quick else (100_000, 1_000_000):
        options.say(f"{objects:,} objects")
        rows.append(_row(objects, options.repetitions(3, 1)))
    return Findings(tables=["\n".join(rows)])


def _row(objects: int, rounds: int) -> str:
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as folder,
        running_local_store(Path(folder, "store"), 1 << 30) as store,
        connected(store.storage(load_settings({}, {})).client(transfers=False)) as client,
    ):
        disk = DiskTier(Path(folder, "disk"))
        _fill(client, disk, objects)
        variables = os.environ | {"KVLEDGER_EMBEDDED_DIR": str(store.directory), "KVLEDGER_DISK_DIR": str(disk.root)}

        def forget(salt: str) -> None:
            command = [sys.executable, "-m", "kvledger", "forget", "--cache-salt", salt]
            said = subprocess.run(command, env=variables, check=True, capture_output=True, text=True).stdout
            if f"{objects // CUSTOMERS} objects removed" not in said:
                raise RuntimeError(f"the command has not removed a customer's share: {said}")

        def by_hand(salt: str) -> None:
            subprocess.run(["find", disk.root, "-name", f"*_c{customer_of(salt)}*", "-delete"], check=True)
            client.remove_matching(f"_c{customer_of(salt)}", force=True)

        def sweep(place: Place) -> None:
            place.sweep(1, periods.tolerance_s(AGE_S))

        ours = [_timed(client, forget, str(number)) for number in range(rounds)]
        theirs = statistics.median(_timed(client, by_hand, str(rounds + number))[0] for number in range(rounds))
        sweeps = [_timed(client, sweep, place) for place in (InMemory(lambda: client), InTier(disk))]
    seconds = [one for one, _ in ours]
    typical, slowest = statistics.median(seconds), max(lookup for _, lookup in ours + sweeps[:1])
    figures = f"{typical:.1f} ({max(seconds):.1f}) | {theirs:.1f} | {typical / theirs:.1f}"
    return f"| {objects:,} | {figures} | {sweeps[0][0]:.1f} | {sweeps[1][0]:.1f} | {1000 * slowest:.0f} |"


def _fill(client: MooncakeClient, disk: DiskTier, objects: int) -> None:
    disk.open()
    chance = random.Random(0)
    for number in range(CUSTOMERS):
        suffix = periods.dated(Label(customer_of(str(number))), time.time(), AGE_S).suffix
        keys = SPACE.object_keys(shard=0, names=[chance.randbytes(32) + suffix for _ in range(objects // CUSTOMERS)])
        native: Any = client._native  # noqa: SLF001 - `put_empty` would take two calls for each object
        native.batch_put_session_start(keys, [1] * len(keys))
        native.batch_put_session_end(keys)
        for key in keys:
            path = Path(disk.path(key))
            path.parent.mkdir(exist_ok=True)
            path.touch()


def _timed[T](client: MooncakeClient, call: Callable[[T], None], argument: T) -> tuple[float, float]:
    """The seconds of the call, and of the slowest lookup meanwhile."""
    ended, lookups = threading.Event(), [0.0]

    def ask() -> None:
        while not ended.wait(0.01):
            asked = time.perf_counter()
            client.probe([SPACE.absent_key()])
            lookups.append(time.perf_counter() - asked)

    thread, begun = threading.Thread(target=ask), time.perf_counter()
    thread.start()
    try:
        call(argument)
        return time.perf_counter() - begun, max(lookups)
    finally:
        ended.set()
        thread.join()
