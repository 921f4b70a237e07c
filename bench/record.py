"""What `record_dir` adds to the CPU time of vLLM's scheduler. The difference of two whole runs would be noise.

Sixteen requests run at once, in five rounds, and the scheduler's time includes hashing. Lookups are off and nothing
hits, which is the worst case, because only computed tokens get marks. The figures leave out the account of a request's
hit, which takes about 2 µs, and the checks of the log's key, which take about 1 ms every 5 s in other threads.
"""

import os
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any
from unittest import mock

from bench.connectors import on_store
from bench.harness import KVLEDGER, Findings, Options
from bench.prompts import prompt_of
from bench.scheduler import BenchScheduler, room_for
from kvledger.scheduler.request_log.requests import RequestLog

REQUESTS = 16
CASES = ((2048, 200), (32_768, 200), (32_768, 1), (2048, 1))
"""The tokens of a prompt and of its answer."""


def run(options: Options) -> Findings:
    lines = [
        "| prompt | answer | share of the scheduler's CPU time, median (worst) | with the record's own thread |",
        "| ---: | ---: | ---: | ---: |",
    ]
    for prompt, answer in CASES:
        rounds = [_shares(prompt, answer) for _ in range(options.repetitions(5, 1))]
        cells = [f"{statistics.median(shares):.2%} ({max(shares):.2%})" for shares in zip(*rounds, strict=True)]
        lines.append(f"| {prompt:,} | {answer} | {' | '.join(cells)} |")
    return Findings(tables=["\n".join(lines)])


def _timed(real: Callable[..., Any], spent: list[float]) -> Callable[..., Any]:
    def call(*arguments: Any) -> Any:
        begin = time.thread_time()
        result = real(*arguments)
        spent.append(time.thread_time() - begin)
        return result

    return call


def _shares(prompt: int, answer: int) -> tuple[float, float]:
    """Without and with the record's thread, which shares the interpreter lock."""
    of_adding: list[float] = []
    of_writing: list[float] = []
    of_scheduler: list[float] = []
    requests = 2 * REQUESTS * (32_768 // prompt if answer == 1 else 1)
    with ExitStack() as stack:
        for name, spent in (("add", of_adding), ("_write", of_writing)):
            stack.enter_context(mock.patch.object(RequestLog, name, _timed(getattr(RequestLog, name), spent)))
        stack.enter_context(on_store())
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        stack.enter_context(mock.patch.dict(os.environ, KVLEDGER_RECORD_DIR=directory))
        shape = replace(room_for(REQUESTS, 65_536), max_model_len=65_536, max_num_batched_tokens=8192)
        engine = stack.enter_context(closing(BenchScheduler(KVLEDGER, shape)))
        add = _timed(engine.add, of_scheduler)
        for number in range(requests):
            add(prompt_of(number, prompt), answer)
            while (number + 1) % REQUESTS == 0 and engine.scheduler.has_requests():
                of_scheduler.append(engine.step().whole_s)
    return sum(of_adding) / sum(of_scheduler), sum(of_adding + of_writing) / sum(of_scheduler)
