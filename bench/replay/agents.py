"""Makes a trace from the coding agents' sessions of callanjfox/kv-cache-tester (Apache-2.0).

Sessions start at random times, and keep their own pauses. They share no blocks, because their ids are local.
"""

import argparse
import itertools
import json
import random
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from kvledger.scheduler.request_log.format import BLOCK_TOKENS, Line


def convert(files: Sequence[Path], sessions: int, minutes: float, seed: int) -> list[Line]:
    """So many sessions start within so many minutes, and the trace ends then. Raises ValueError."""
    chance = random.Random(seed)
    new_ids = itertools.count()
    lines: list[Line] = []
    for path in chance.sample(sorted(files), sessions):
        try:
            lines += _lines(json.loads(path.read_bytes()), chance.uniform(0, 60 * minutes), 60 * minutes, new_ids)
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise ValueError(f"{path} is no session of kv-cache-tester ({error!r}); get that file again") from error
    return sorted(lines, key=lambda line: line.timestamp)


def _lines(session: dict[str, Any], start_s: float, end_s: float, new_ids: Iterator[int]) -> Iterator[Line]:
    step = BLOCK_TOKENS // session["block_size"]
    id_of: defaultdict[tuple[int, ...], int] = defaultdict(lambda: next(new_ids))
    for at_s, request in _requests(session, start_s):
        if at_s >= end_s:
            continue
        small = request["hash_ids"]
        tokens = min(request["in"], len(small) * session["block_size"])
        ids = [-1]
        for first in range(0, tokens // session["block_size"], step):
            ids.append(id_of[ids[-1], *small[first : first + step]])
        yield Line(timestamp=round(1000 * at_s), input_length=tokens, output_length=request["out"], hash_ids=ids[1:])


def _requests(agent: dict[str, Any], start_s: float) -> Iterator[tuple[float, dict[str, Any]]]:
    """An entry with its own requests is a nested agent. The times of those requests count from that agent's start."""
    for entry in agent["requests"]:
        if "requests" in entry:
            yield from _requests(entry, start_s + entry["t"])
        else:
            yield start_s + entry["t"], entry


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.replay.agents", description=__doc__)
    parser.add_argument("traces", type=Path, help="the folder traces/ of that repository")
    parser.add_argument("output", type=Path, help="the trace to write")
    parser.add_argument("--sessions", type=int, default=70, help="default: %(default)s")
    parser.add_argument("--minutes", type=float, default=40, help="default: %(default)s")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--largest-mib", type=float, default=4, help="leave out larger files; default: %(default)s")
    given = parser.parse_args()
    files = [path for path in given.traces.glob("*.json") if path.stat().st_size <= given.largest_mib * 2**20]
    if not 0 < given.sessions <= len(files):
        parser.error(
            f"--sessions is {given.sessions}, and {given.traces} has {len(files)}; name another number or folder"
        )
    try:
        lines = convert(files, given.sessions, given.minutes, given.seed)
        given.output.write_bytes(msgspec.json.Encoder().encode_lines(lines))
    except (OSError, ValueError) as error:
        parser.error(str(error))
    print(f"{given.output}: {len(lines):,} requests")


if __name__ == "__main__":
    main()
