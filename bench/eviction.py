"""A full disk tier: how much of its room holds whole prompts, and what eviction costs.

New writers replace the content of a full disk tier with 24,000 small files. A prompt has 240 files, and 9% of the
writes are states that get superseded. A sleep in each call to the file system simulates a network's round trip, so run
this with `TMPDIR=/dev/shm`.

The speed is compared with that of a disk tier that has room. Real files take longer to write, so eviction weighs less
there. A writer is slowest after its start, until it has gathered its candidates.
"""

import contextlib
import fcntl
import os
import random
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from bench.harness import Findings, Options
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.disk.usage import OWN_BYTES, cost
from kvledger.tiers.interface import Stored

FILES, BLOCKS, STATE_FILES, TURNS = 24_000, 60, 6, 4
"""A turn writes so many blocks and one state, and a prompt has so many turns."""
CONTENT = memoryview(bytes(100))
STRETCHES = 10
CALLS = {
    os: "access close fchmod ftruncate lstat open pread pwrite pwritev rename scandir stat statvfs unlink utime",
    fcntl: "flock",
}
CASES = ((0.0, 1), (0.0, 8), (0.001, 1))
"""The round trip, and the writers that take turns."""


def run(options: Options) -> Findings:
    lines = [
        "| round trip | writers | room in whole prompts | `lstat` calls for a written file | speed, against room |",
        "| ---: | ---: | ---: | ---: | ---: |",
    ]
    for round_trip_s, writers in CASES:
        options.say(f"  a round trip of {1000 * round_trip_s:g} ms, writers: {writers}")
        with tempfile.TemporaryDirectory(prefix="bench-") as root:
            stretches = list(_stretches(Path(root), FILES // (10 if options.quick else 1), round_trip_s, writers))
        whole, calls, speed = zip(*stretches, strict=True)
        lines.append(
            f"| {1000 * round_trip_s:g} ms | {writers} | {statistics.mean(whole):.0%} ({min(whole):.0%}) "
            f"| {statistics.mean(calls):.1f} ({max(calls):.1f}) | {statistics.harmonic_mean(speed):.2f} ({min(speed):.2f}) |"
        )
    return Findings(tables=["Each figure is the mean, and in brackets the worst tenth of the run.", "\n".join(lines)])


def _stretches(root: Path, files: int, round_trip_s: float, writers: int) -> Iterator[tuple[float, float, float]]:
    """New writers replace a full folder's content once. Yields the three figures of each tenth of that work."""
    filled = DiskTier(root / "full", OWN_BYTES + files * cost(len(CONTENT)))
    with_room = DiskTier(root / "with room")
    filled.open()
    with_room.open()
    once = files // BLOCKS
    _write([filled], range(once))
    full = [DiskTier(filled.root) for _ in range(writers)]
    for first in range(once, 2 * once, once // STRETCHES):
        turns = range(first, first + once // STRETCHES)
        with _delayed_calls(round_trip_s) as calls:
            with_room_s = _write([with_room], turns)
            calls.clear()
            full_s = _write(full, turns)
        prompts = [range(start, start + TURNS) for start in range(0, turns.stop, TURNS)]
        whole = sum(all(filled.has(key) for turn in prompt for key in _keys(turn, 0, BLOCKS)) for prompt in prompts)
        yield whole * TURNS * BLOCKS / files, calls["lstat"] / len(turns) / (BLOCKS + STATE_FILES), with_room_s / full_s


def _keys(turn: int, group: int, count: int) -> list[str]:
    chance = random.Random(turn)
    return [f"kvl2@bench@r0@g{group}@{chance.getrandbits(64):016x}" for _ in range(count)]


def _write(folders: Sequence[DiskTier], turns: range) -> float:
    """Returns the seconds of the writes."""
    seconds = 0.0
    for turn in turns:
        folder = folders[turn % len(folders)]
        files = [Stored(key, CONTENT, len(CONTENT)) for key in _keys(turn, 0, BLOCKS) + _keys(turn, 1, STATE_FILES)]
        begin = time.perf_counter()
        folder.write_all(files)
        seconds += time.perf_counter() - begin
        folder.distance.each(folder.supersede, _keys(turn - 2, 1, STATE_FILES))
    return seconds


@contextlib.contextmanager
def _delayed_calls(round_trip_s: float) -> Iterator[Counter[str]]:
    counts = Counter[str]()

    def delayed(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **named: Any) -> Any:
            counts[name] += 1
            if round_trip_s:
                time.sleep(round_trip_s)
            return real(*arguments, **named)

        return call

    with contextlib.ExitStack() as stack:
        for module, names in CALLS.items():
            for name in names.split():
                stack.enter_context(mock.patch.object(module, name, delayed(name, getattr(module, name))))
        yield counts
