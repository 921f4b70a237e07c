"""One side serves the requests of one seed. A trial changes classes of its process, so it needs a process of its own."""

import gc
import tempfile
import time
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from bench.busy_gpu import cases, dma
from bench.busy_gpu.cases import BLOCK, FROM_DISK, FROM_MEMORY, HIT_TOKENS, NEW, QUESTION_TOKENS, Arrival, Case
from bench.busy_gpu.disk import Disk
from bench.connectors import CONNECTORS
from bench.harness import IN_TREE, KVLEDGER, OFFLOADING, RAW
from bench.node.engine import Node, shape_of, tokens
from bench.node.shrinking import shrink, slow_saves
from bench.sides import LIMITED, NO_READS, OWN_CACHE, WRITE_BACK
from harness.audit import store_client
from kvledger.observe import savings
from kvledger_conformance.engine import compat

GPUS = 8
STEP_S = 0.015
TOKEN_S = 60e-6
DISK_BYTES_PER_S = 14e9
"""All GPUs of the node share the disk."""
RANK_STORE_BYTES = 96 << 20
"""Twice the shrunk bytes of all prompts."""
LOAD_THREADS = 4
"""kvledger's default on a node with 64 cores."""
PADDING = 1.5
"""With a disk, a row of the staging memory has whole pages. So a shrunk object of two pages and its checksum take three."""


def shape_for(case: Case) -> compat.Shape:
    longest = HIT_TOKENS + 2 * QUESTION_TOKENS
    return shape_of(case.model, ranks=case.ranks, block=BLOCK, longest=longest, cached=case.cached)


def scheduler_config(case: Case) -> Any:
    """All engines of this case and process share the object. The first call is slow."""
    module, name = CONNECTORS[KVLEDGER]
    return compat.make_config(shape_for(case), name, module, {}).scheduler_config


def _start(stack: ExitStack, case: Case, side: str) -> Node:
    store_bytes = case.ranks * RANK_STORE_BYTES
    shape = shape_for(case)
    if side in (LIMITED, OFFLOADING) and compat.RELEASE < (0, 36):
        raise RuntimeError(f"the side {side} does not run on vLLM {compat.VLLM_VERSION}; add --vllm 0.36.0")
    if side == OWN_CACHE:
        return Node(stack, RAW, shape)
    if side == OFFLOADING:
        spec = dma.TimedSpec
        return Node(
            stack, side, shape, cpu_bytes_to_use=store_bytes, spec_module_path=spec.__module__, spec_name=spec.__name__
        )
    if side == IN_TREE:
        dma.delay_in_tree_loads(stack)
        return Node(stack, side, shape, store_bytes)
    if side == LIMITED:
        scheduler_config(case).max_num_inflight_kv_loads = case.most_loads
    shrink(stack, case.model.shrink, PADDING if case.disk else 1.0)
    if WRITE_BACK in case.sides:
        slow_saves(stack, case.model.shrink)
    settings: dict[str, Any] = {"load_threads": LOAD_THREADS}
    if side == WRITE_BACK:
        settings["write_policy"] = "write_back"
    if case.disk:
        folder = tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True)
        settings["disk_dir"] = stack.enter_context(folder)
    return Node(stack, KVLEDGER, shape, store_bytes, **settings)


class Trial:
    """The constructor starts the engine, and stores the prompts that shall hit."""

    def __init__(self, stack: ExitStack, case: Case, side: str, arrivals: Sequence[Arrival]) -> None:
        self._disk = Disk(stack, DISK_BYTES_PER_S * case.ranks / GPUS / case.model.shrink)
        self._side = side
        self._node = _start(stack, case, side)
        prompts = {one: tokens(BLOCK) * (one.tokens // BLOCK) for one in arrivals}
        self._store([prompts[one] for one in arrivals if one.kind == FROM_DISK])
        if case.disk and side != NO_READS:
            store_client(self._node.master_address).remove_all(True)
        self._store([prompts[one] for one in arrivals if one.kind == FROM_MEMORY])
        # So far steps took no time. kvledger judges loads by its last steps, so it must learn the GPU's speed anew.
        self._node.token_s = TOKEN_S
        self._store([tokens(QUESTION_TOKENS) for _ in range(savings.KEPT)])
        self._node.step_s = STEP_S
        if side != OWN_CACHE:
            self._node.forget()
        self._requests = {}
        for one, prompt in prompts.items():
            question = [] if one.kind == NEW else tokens(QUESTION_TOKENS)
            self._requests[one] = self._node.request(prompt + question, cases.ANSWER_TOKENS)
        self._coming = deque(arrivals)
        self._open: list[Arrival] = []
        self._first_ms: dict[Arrival, float] = {}
        self._last_ms: list[float] = []
        self._began_at = 0.0
        gc.freeze()

    def _store(self, prompts: list[list[int]]) -> None:
        for prompt in prompts:
            request = self._node.request(prompt + tokens(1), 1)
            if self._side == WRITE_BACK:
                request.kv_transfer_params = {"do_remote_decode": True}  # a prefill is written through
            self._node.scheduler.add_request(request)
            self._node.drain()

    def serve(self) -> dict[str, Any]:
        """Returns what was measured."""
        node = self._node
        node.late_s = 0.0
        node.meanwhile = self._be_the_clients
        self._began_at = time.perf_counter()
        node.run_until(lambda: not self._coming and not self._open)
        node.drain()  # a copy into memory may still read files
        first_ms: dict[str, list[float]] = {}
        for one in self._requests:
            first_ms.setdefault(one.kind, []).append(self._first_ms[one])
        hits = [node.hit_tokens[request.request_id] for one, request in self._requests.items() if one.kind != NEW]
        return {
            "first_ms": first_ms,
            "last_ms": self._last_ms,
            "hit_share": sum(hits) / (HIT_TOKENS * len(hits)),
            "reads": len(self._disk.reads),
            "files": len(set(self._disk.reads)),
            "late_ms": 1e3 * node.late_s,
        }

    def _be_the_clients(self) -> None:
        """Send the requests that are due, and note the tokens that have come."""
        now_s = time.perf_counter() - self._began_at
        while self._coming and self._coming[0].at_s <= now_s:
            one = self._coming.popleft()
            self._requests[one].arrival_time = time.time()
            self._node.scheduler.add_request(self._requests[one])
            self._open.append(one)
        for one in list(self._open):
            waited_ms = 1e3 * (now_s - one.at_s)
            if self._requests[one].num_output_tokens:
                self._first_ms.setdefault(one, waited_ms)
            if self._requests[one].is_finished():
                self._last_ms.append(waited_ms)
                self._open.remove(one)
