"""What `record_dir` adds to the CPU time of vLLM's scheduler. The difference of two whole runs would be noise."""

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
from kvledger.scheduler.record.requests import RequestRecord

REQUESTS = 16
CASES = ((2048, 200), (32_768, 200), (32_768, 1), (2048, 1))
"""The tokens of a prompt and of its answer."""


def run(options: Options) -> Findings:
    lines = ["| prompt | answer | share of the scheduler's CPU time, median (worst) |", "| ---: | ---: | ---: |"]
    for prompt, answer in CASES:
        shares = [_share(prompt, answer) for _ in range(options.repetitions(3, 1))]
        lines.append(f"| {prompt:,} | {answer} | {statistics.median(shares):.2%} ({max(shares):.2%}) |")
    return Findings(tables=["\n".join(lines)])


def _share(prompt: int, answer: int) -> float:
    """It includes the record's thread, which shares the interpreter lock."""
    spent: list[float] = []

    def timed(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            begin = time.thread_time()
            result = real(*arguments)
            spent.append(time.thread_time() - begin)
            return result

        return call

    with ExitStack() as stack:
        for name in ("add", "_write"):
            stack.enter_context(mock.patch.object(RequestRecord, name, timed(getattr(RequestRecord, name))))
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        stack.enter_context(mock.patch.dict(os.environ, KVLEDGER_RECORD_DIR=directory))
        stack.enter_context(on_store())
        shape = replace(room_for(REQUESTS, 65_536), max_model_len=65_536, max_num_batched_tokens=8192)
        engine = stack.enter_context(closing(BenchScheduler(KVLEDGER, shape)))
        whole_s = 0.0
        for number in range(REQUESTS * 32_768 // prompt if answer == 1 else 2 * REQUESTS):
            tokens, begin = prompt_of(number, prompt), time.thread_time()
            engine.add(tokens, answer)
            whole_s += time.thread_time() - begin
        while engine.scheduler.has_requests():
            whole_s += engine.step().whole_s
    return sum(spent) / whole_s
