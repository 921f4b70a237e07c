"""How much longer a decode step takes while stores and loads run beside it."""

import contextlib
import time
import timeit
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from kvledger.protocol import Job, Kind
from scripts.gpu_check.caches import ORDERS, Cache, finish
from scripts.gpu_check.figures import emit, figure
from scripts.gpu_check.machine import memory
from scripts.gpu_check.ranks import SETUPS, Rank, load_job, running_store, store_job, why_not

STEP_S = 0.010
STEPS = {"cuda": 300, "cpu": 20}
LOOP_S = 6.0
"""A slow machine makes fewer steps, so that every loop gets its turn."""
JOB_BLOCKS = {"cuda": 102, "cpu": 8}
OPEN_JOBS = 3
"""Of each kind. A report arrives two steps after its job began, so fewer jobs would leave the threads idle in some steps."""
EAGER_CALLS = 20
"""An engine prepares inputs outside the graph. Each call gives up the interpreter lock, and must get it back from a thread."""
TRAFFIC = {"none": (), "stores": (Kind.STORE,), "loads": (Kind.LOAD,), "both": (Kind.STORE, Kind.LOAD)}


class Model:
    """Multiplies a small batch with large weights for about `STEP_S`. On a GPU this is the replay of a CUDA graph."""

    def __init__(self, device: torch.device) -> None:
        width, dtype = (8192, torch.float16) if device.type == "cuda" else (512, torch.float32)
        self._weights = torch.rand(width, width, dtype=dtype, device=device)
        self._input, self._output = torch.rand(2, 8, width, dtype=dtype, device=device)
        self._layers = 20
        self._run: Callable[[], None] = self._multiply

        def trial() -> None:
            self._multiply()
            finish(device)

        # The trials also start cuBLAS, which must not start during a capture.
        self._layers = max(1, round(self._layers * STEP_S / min(timeit.repeat(trial, number=1, repeat=10))))
        if device.type == "cuda":
            graph = torch.cuda.CUDAGraph()
            with torch.cuda.graph(graph, stream=torch.cuda.current_stream(device)):
                self._multiply()
            self._run = graph.replay
        self.forward()
        finish(device)

    def _multiply(self) -> None:
        for _ in range(self._layers):
            torch.mm(self._input, self._weights, out=self._output)

    def forward(self) -> None:
        for _ in range(EAGER_CALLS):
            self._input.neg_()
        self._run()


def loop(rank: Rank, model: Model, new_job: Callable[[Kind], Job], kinds: Sequence[Kind]) -> dict[str, Any]:
    """Decode, and start a job of each of these kinds in every step that has room for it."""
    device, steps_ms, started = rank.cache.device, [], time.perf_counter()
    moved: Counter[Kind] = Counter()
    for _ in range(STEPS[device.type]):
        jobs = [new_job(kind) for kind in kinds if sum(job.kind is kind for job in rank.open.values()) < OPEN_JOBS]
        start = time.perf_counter()
        ended = rank.step(*jobs, forward=model.forward)
        finish(device)
        steps_ms.append((time.perf_counter() - start) * 1e3)
        rank.remove_stored(ended)
        moved.update({job.kind: len(job.block_ids) * rank.cache.blocks[0].numel() for job in jobs})
        if time.perf_counter() - started > LOOP_S:
            break
    rank.remove_stored(rank.run())
    speeds = {f"{kind.value}_gb_s": moved[kind] / (time.perf_counter() - started) / 1e9 for kind in Kind}
    p50, p99 = np.percentile(steps_ms, [50, 99]).tolist()
    return {"p50_ms": p50, "p99_ms": p99, "max_ms": max(steps_ms), "steps": len(steps_ms), **speeds}


def measure_rank(rank: Rank, model: Model, facts: dict[str, str]) -> None:
    cache = rank.cache
    sources, targets = range(0, len(cache.blocks), 2), range(1, len(cache.blocks), 2)
    stored = store_job(sources)

    def new_job(kind: Kind) -> Job:
        return store_job(sources) if kind is Kind.STORE else load_job(targets, stored)

    memory(cache.device, "registered", **facts)
    rank.run(stored)
    rank.run(new_job(Kind.LOAD), new_job(Kind.LOAD))  # the first job of a thread loads kernels and allocates
    cache.blocks[1::2].zero_()
    for traffic, kinds in TRAFFIC.items():
        with figure("decode", **facts, beside=traffic) as results:
            results.update(loop(rank, model, new_job, kinds))
    memory(cache.device, "after traffic", **facts)


def measure(device: torch.device, mode: str, orders: Sequence[str] = ORDERS) -> None:
    if reason := why_not(mode, device):
        emit("decode", "skipped", mode=mode, reason=reason)
        return
    model, blocks = Model(device), 2 * JOB_BLOCKS[device.type]
    caches = {order: Cache(device, order, blocks) for order in orders}
    memory(device, "before the store", mode=mode)
    cases = [(order, "default") for order in orders]
    if mode == "staged" and ORDERS[0] in orders:
        cases += [(ORDERS[0], setup) for setup in SETUPS if setup != "default"]
    with running_store(device) as store:
        for order, setup in cases:
            cache, facts = caches[order], {"mode": mode, "layout": order, "setup": setup}
            torch.cuda.empty_cache()  # forgets the temporary tensors of the previous layout
            memory(device, "before", **facts)
            with (
                figure("round_trip", **facts) as results,
                contextlib.closing(Rank(store, cache, mode, setup=setup)) as rank,
            ):
                measure_rank(rank, model, facts)
                wrong = cache.wrong(range(1, blocks, 2), cache.blocks[::2])
                results.update(wrong_blocks=wrong, status="failed" if wrong else "ok")
