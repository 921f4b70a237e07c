"""What one rank's saves and hits cost its model's thread. Bytes and the limits of batches are shrunk together."""

import pkgutil
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any
from unittest import mock

import torch
from vllm.v1.request import RequestStatus

from bench.harness import KVLEDGER
from bench.node import lock_time
from bench.node.cases import Case, Figure
from bench.node.engine import Node, shape_of, tokens
from harness.audit import store_client
from kvledger.settings.config import Settings
from kvledger.worker.memory.budget import beside_gpu
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.transfer.threads.base import MOST_LOAD_THREADS

SIZES = (
    "memory.layout.DEVICE_BYTES",
    "transfer.threads.staged.PIECE_BYTES",
    "transfer.save.staged.PIECE_BYTES",
    "transfer.threads.staged.BATCH_BYTES",
    "transfer.threads.readers.BATCH_BYTES",
    "transfer.keeper.errands.COPY_BYTES",
    "transfer.keeper.writes.BYTES_AT_ONCE",
)
BYTE_S = 1 / 10e9 + 1 / 50e9
"""A loading thread copies 10 GB/s on a core of its own, and PCIe moves 50 GB/s."""
BUSY_S, WAITING_S = 0.002, 0.008
"""Of each step, the model's thread launches kernels, and then waits for the GPU."""


def shrink(stack: ExitStack, factor: int) -> None:
    """Each batch gets as many objects as with real sizes, and takes about as long."""
    for name in (f"kvledger.worker.{name}" for name in SIZES):
        stack.enter_context(mock.patch(name, pkgutil.resolve_name(name) // factor))
    scatter = CacheLayout.scatter

    def smaller(*arguments: Any, **options: Any) -> tuple[Settings, int]:
        real, folder_bytes = beside_gpu(*arguments, **options)
        staging, batch = real.staging_bytes // factor, real.max_batch_bytes // factor
        return replace(real, staging_bytes=staging, max_batch_bytes=batch), folder_bytes // factor

    def slower(layout: CacheLayout, block_ids: Sequence[int], rows: torch.Tensor) -> None:
        time.sleep(len(block_ids) * layout.object_bytes * factor * BYTE_S)
        scatter(layout, block_ids, rows)

    stack.enter_context(mock.patch("kvledger.worker.side.beside_gpu", smaller))
    stack.enter_context(mock.patch.object(CacheLayout, "scatter", slower))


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

    def forward(self) -> None:
        begin = time.perf_counter()
        self._launch(self._calls)
        time.sleep(WAITING_S)
        self.steps.append(time.perf_counter() - begin)


def measure(stack: ExitStack, case: Case) -> Iterator[Figure]:
    settings: dict[str, Any] = {}
    if case.side == KVLEDGER:
        shrink(stack, case.model.shrink)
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
    node.look_up(request)
    before = lock_time.held_us()
    node.run_until(lambda: request.request_id in node.hit_tokens)
    held = _held_since(before)
    node.require_hit(request, len(prompt) - 1)
    node.drain()
    return held


def _hit_beside_model(node: Node, prompt: list[int], model: ModelThread, title: str) -> Iterator[Figure]:
    node.forget()
    other, node.forward, model.steps = node.add(tokens(8), 2000), model.forward, []
    node.run_until(lambda: len(model.steps) > 12)
    alone_s = statistics.median(model.steps)
    request = node.add(prompt)
    node.look_up(request)
    model.steps = []
    node.run_until(lambda: request.request_id in node.hit_tokens)
    node.require_hit(request, len(prompt) - 1)
    yield Figure(f"the model's thread loses during {title}", "ms", 1e3 * sum(step - alone_s for step in model.steps))
    yield Figure(f"longest step during {title}", "ms", 1e3 * max(model.steps))
    node.forward = lambda: None
    node.scheduler.finish_requests(other.request_id, RequestStatus.FINISHED_ABORTED)
    node.drain()
