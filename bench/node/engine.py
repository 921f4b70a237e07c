"""The benchmarks' engine as on a GPU node: asynchronous scheduling, several ranks, and kvledger's code path for a GPU."""

import gc
import random
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any
from unittest import mock

import torch
from vllm.v1.request import RequestStatus

from bench.connectors import new_cluster, on_store
from bench.engine import BenchEngine, Step, grouped_memory
from bench.gpu import Event
from bench.harness import IN_TREE, KVLEDGER
from bench.node.models import Model
from bench.stores import MOONCAKE_EVICTION
from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.local_store.attachment import running_local_store
from kvledger.protocol import Kind
from kvledger.worker.fence import Fence
from kvledger_conformance.engine import compat

STORE_BYTES = 256 << 20
STEP_TOKENS = 8192
_random = random.Random(0)


def tokens(count: int) -> list[int]:
    return _random.choices(range(3, 500), k=count)


def shape_of(model: Model, *, ranks: int, block: int, longest: int, cached: int) -> compat.Shape:
    """An engine whose cache has room for `cached` prompts of `longest` tokens."""
    groups = 2 if model.window else 1
    windows: tuple[int | None, ...] = ()
    if model.window:
        windows = (model.window, None)
    elif model.state:
        windows = (None, compat.STATE)
    return compat.Shape(
        ranks=ranks,
        heads=ranks if ranks > 1 else 0,
        latent=model.latent,
        layers=tuple(f"layer{number}" for number in range(model.layers)),
        windows=windows * (model.layers // 2),
        block_size=block,
        num_blocks=groups * cached * (longest + STEP_TOKENS) // block,
        max_model_len=longest,
        max_num_seqs=256,
        max_num_batched_tokens=STEP_TOKENS,
        depth=2,
        bf16=True,
    )


def _memory(shape: compat.Shape) -> list[torch.Tensor]:
    layers = grouped_memory(shape)
    if shape.copies(0) > 1:  # nothing is computed, and ranks that are copies pass their comparison only with zeros then
        return [layer.zero_() for layer in layers]
    return layers


class Node(BenchEngine):
    """Each side has its default deployment, which ends with `stack`. The connectors end with the process."""

    def __init__(
        self, stack: ExitStack, side: str, shape: compat.Shape, store_bytes: int = STORE_BYTES, **settings: Any
    ) -> None:
        self.side = side
        self.idle_s: list[float] = []
        """How long the GPU has waited for each step."""
        self.late_s = 0.0
        """How long the GPU has waited in all for steps that directly follow another step."""
        self.saved_blocks = 0
        self.master_address = ""
        self._computes_until = 0.0
        settings |= self._start_store(stack, shape.ranks, store_bytes)
        stack.enter_context(mock.patch.object(MooncakeLedgerConnector, "parts", Parts(record_fence=self._record_fence)))
        stack.enter_context(mock.patch("kvledger.worker.memory.layout.HOST_DEVICES", ()))
        super().__init__(side, shape, memory=_memory, **settings)
        stack.enter_context(self.as_rank())
        stack.enter_context(mock.patch("torch.cuda.Event", partial(Event, self.gpu)))
        self.on_step = self._note
        gc.freeze()  # as vLLM does

    def _start_store(self, stack: ExitStack, ranks: int, store_bytes: int) -> dict[str, Any]:
        if self.side == IN_TREE:
            self.master_address = stack.enter_context(
                new_cluster(owners=0, master_flags=MOONCAKE_EVICTION)
            ).master_address
            stack.enter_context(
                on_store(self.master_address, mode="embedded", global_segment_size=store_bytes // ranks)
            )
        if self.side != KVLEDGER:
            return {}
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True))
        self.master_address = stack.enter_context(running_local_store(folder, store_bytes)).master_address
        return {"embedded_dir": folder, "embedded_linger_s": 0}

    def _record_fence(self, _device: object) -> Fence:
        event = Event(self.gpu)
        event.record()
        return Fence(event)

    def _note(self, step: Step) -> None:
        if self.side == KVLEDGER:
            jobs = step.output.kv_connector_metadata.plan.jobs
            self.saved_blocks += sum(len(job.hashes) for job in jobs if job.kind is Kind.STORE)
        if step.output.total_num_scheduled_tokens:
            self.idle_s.append(step.begins_at - self._computes_until)
            if any(output.total_num_scheduled_tokens for _, output, _ in self.core.batch_queue):
                self.late_s += self.idle_s[-1]
            self._computes_until = step.ends_at

    def before_load(self, request: Any, action: Callable[[], None]) -> None:
        """Call `action` just before the ranks get the step that begins the request's load."""

        def watch(step: Step) -> None:
            self._note(step)
            if request.status != RequestStatus.WAITING:
                self.on_step = self._note
                action()

        self.on_step = watch

    def drain(self) -> None:
        """End all requests, transfers and work on the folder."""
        self.run()
        self.await_files()

    def require_hit(self, request: Any, least: int) -> None:
        """A figure of a miss would look fast."""
        if (hit := self.hit_tokens[request.request_id]) < least:
            raise RuntimeError(f"{self.side}: a request has hit {hit} tokens instead of {least}")
