"""The time and the memory of `kvledger explain` for a million requests, beside the time that `json` needs to parse their lines.

Each figure is a single run of the whole command. A thousand agents add 2,048 tokens in each turn, and random numbers
stand for their ids and marks. Their prompts have 32,000 tokens on average, or 8,000 tokens with a nonce.
"""

import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np

from bench.harness import Findings, Options
from kvledger.scheduler.request_log.format import BLOCK_TOKENS, FINE_TOKENS, MARK_EVERY, POSITION_BITS, Line, Prefill

TURN_TOKENS = 2048
AGENTS = 1000
CASES = {"agents that append": (30, False), "a nonce in each prompt": (7, True)}
"""The turns of a conversation, and whether each prompt changes at its beginning."""


def run(options: Options) -> Findings:
    rows = ["| record | requests | GB | seconds | times `json.loads` | GiB of memory |", "| --- |" + 5 * " ---: |"]
    for name, case in CASES.items():
        for requests in (5000,) if options.quick else (100_000, 1_000_000):
            options.say(f"{name}: {requests:,} requests")
            with tempfile.TemporaryDirectory(prefix="bench-") as folder:
                path = Path(folder, "requests.jsonl")
                with path.open("wb") as file:
                    file.writelines(msgspec.json.encode(line) + b"\n" for line in _lines(requests, *case))
                seconds, memory = _explain(path, has_nonce=case[1])
                figures = f"{path.stat().st_size / 1e9:.2f} | {seconds:.0f} | {seconds / _parse(path):.1f} | {memory / 2**30:.2f}"
            rows.append(f"| {name} | {requests:,} | {figures} |")
    return Findings(tables=["\n".join(rows)])


def _lines(requests: int, turns: int, has_nonce: bool) -> Iterator[Line]:
    """Random numbers stand for ids and marks."""
    numbers = np.random.default_rng(0)
    chance = random.Random(0)
    longest = turns * TURN_TOKENS
    positions = np.arange(0, longest, MARK_EVERY, dtype=np.uint64)
    step = BLOCK_TOKENS // FINE_TOKENS
    lengths = [0] * AGENTS
    marks = {}
    ids = {}
    for number in range(requests):
        agent = chance.randrange(AGENTS)
        before = lengths[agent] % longest
        if not before:
            marks[agent] = numbers.integers(1 << 40, size=len(positions), dtype=np.uint64) << POSITION_BITS | positions
        if not before or has_nonce:
            ids[agent] = numbers.integers(1 << 53, size=longest // FINE_TOKENS, dtype=np.uint64)
        tokens = before + TURN_TOKENS
        lengths[agent] = tokens
        prefill = Prefill(0 if has_nonce else before, "not_stored", saved=tokens, weights="0123456789ab")
        prefill.fine_ids = ids[agent][prefill.first_fine - 1 : tokens // FINE_TOKENS].tobytes()
        prefill.marks = marks[agent][prefill.hit // MARK_EVERY : tokens // MARK_EVERY].tobytes()
        yield Line(
            timestamp=1_800_000_000_000 + 100 * number,
            input_length=tokens,
            output_length=200,
            hash_ids=ids[agent][step - 1 : tokens // FINE_TOKENS : step].tolist(),
            engine=f"{agent % 8:08x}",
            prefill=prefill,
        )


def _explain(path: Path, *, has_nonce: bool) -> tuple[float, int]:
    """The seconds, and the most bytes in memory."""
    begin = time.perf_counter()
    answer = path.with_name("answer.json")
    with answer.open("wb") as file:
        process = subprocess.Popen([sys.executable, "-m", "kvledger", "explain", path, "--json"], stdout=file)
        _, process.returncode, usage = os.wait4(process.pid, 0)
    seconds = time.perf_counter() - begin
    verdict = json.loads(answer.read_text(encoding="utf-8"))["verdict"]
    if (verdict is not None) != has_nonce:
        raise RuntimeError(f"the verdict {verdict} is wrong, so its time says nothing")
    return seconds, usage.ru_maxrss * 1024


def _parse(path: Path) -> float:
    begin = time.perf_counter()
    with path.open(encoding="utf-8") as file:
        for line in file:
            json.loads(line)
    return time.perf_counter() - begin
