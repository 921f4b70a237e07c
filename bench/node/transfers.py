"""What one rank's saves and hits cost its model's thread. Bytes and the limits of batches are shrunk together."""

import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import torch
from vllm.v1.request import RequestStatus

from bench.harness import KVLEDGER
from bench.node import lock_time
from bench.node.cases import Case, Figure
from bench.node.engine import Node, shape_of, tokens
from bench.node.shrinking import shrink
from harness.audit import store_client
from kvledger.worker.transfer.threads.base import MOST_LOAD_THREADS

BUSY_S, WAITING_S = 0.002, 0.008
"""Of each step, the model's thread launches kernels, and then waits for the GPU."""


class ModelThread:
    """Makes short calls of PyTorch, as a model does, and notes how long each step takes."""

    def __init__(self) -> None:
        self.steps: list[float] = []
        self._tensor = torch.ones(8)
        call_s = statistics.median(self._launch(200) for _ in range(21)) / 200
        self._calls = int(BUSY_S / call_s)

    def _launch(self, calls: int) -> float:
        begin = time.perf_counter()
        for _ in range(calls):
            sum(range(300))  # the Python between two operators
            torch.add(self._tensor, self._tensor)
        return time.perf_counter() - begin

    def forward(self, _tokens: int) -> None:
        begin = time.perf_counter()
        self._launch(self._calls)
        time.sleep(WAITING_S)
        self.steps.append(time.perf_counter() - begin)


def measure(stack: ExitStack, case: Case) -> Iterator[Figure]:
    settings: dict[str, Any] = {}
    if case.side == KVLEDGER:
        shrink(stack, case.model.shrink)
        # This measures hits, also where they are hardly faster than computing.
        settings = {"load_threads": MOST_LOAD_THREADS, "decline_slow_loads": False}
    if case.folder:
        # An engine does not wait for its disk at the end, so a late thread may still make a file.
        folder = tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True)
        settings["disk_dir"] = stack.enter_context(folder)
    shape = shape_of(case.model, ranks=1, block=case.block, longest=case.tokens + 1024, cached=1)
    node, model = Node(stack, case.side, shape, **settings), ModelThread()
    client, objects = store_client(node.master_address), case.tokens // case.block
    prompt = tokens(case.tokens + 1)
    if case.folder:
        _save(node, prompt)
    for _ in range(case.rounds):
        client.remove_all(True)
        if not case.folder:
            prompt = tokens(case.tokens + 1)
            yield Figure("a save holds the lock", "µs for each object", _save(node, prompt), objects)
            yield Figure("a hit holds the lock", "µs for each object", _hit(node, prompt), objects)
        yield from _hit_beside_model(node, prompt, model, "a hit from the folder" if case.folder else "a hit")


def _held_since(before: float | None) -> float | None:
    now = lock_time.held_us()
    return None if now is None or before is None else now - before


def _save(node: Node, prompt: list[int]) -> float | None:
    before, node.token_s = lock_time.held_us(), 2e-6
    node.add(prompt)
    node.drain()
    node.token_s = 0.0
    return _held_since(before)


def _hit(node: Node, prompt: list[int]) -> float | None:
    node.forget()
    request = node.add(prompt)
    before: list[float | None] = []
    node.before_load(request, lambda: before.append(lock_time.held_us()))
    node.run_until(lambda: request.request_id in node.hit_tokens)
    held = _held_since(before[0])
    node.require_hit(request, len(prompt) - 1)
    node.drain()
    return held


def _hit_beside_model(node: Node, prompt: list[int], model: ModelThread, title: str) -> Iterator[Figure]:
    node.forget()
    other, node.forward, model.steps = node.add(tokens(8), 2000), model.forward, []
    node.run_until(lambda: len(model.steps) > 12)
    alone_s = statistics.median(model.steps)
    request = node.add(prompt)
    node.before_load(request, model.steps.clear)
    node.run_until(lambda: request.request_id in node.hit_tokens)
    node.require_hit(request, len(prompt) - 1)
    yield Figure(f"the model's thread loses during {title}", "ms", 1e3 * sum(step - alone_s for step in model.steps))
    yield Figure(f"longest step during {title}", "ms", 1e3 * max(model.steps))
    node.forward = lambda _: None
    node.scheduler.finish_requests(other.request_id, RequestStatus.FINISHED_ABORTED)
    node.drain()
