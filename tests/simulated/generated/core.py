"""Lets an engine take vLLM's calls. Pauses, sleeps and resets run vLLM's own code, and each rank has a few real tensors.

kvledger reads these tensors unless `read_weights` is off. One of them may be packed. With `fixed_weights`, only vLLM's own
call writes. Without `read_weights`, the reset after a write within the process always reaches the connector.

A mark depends on the test's own checksum of these tensors at the time of the forward. A request writes *mixed* marks once it
has computed on KV or an encoder output of other weights. The second connector goes on loading KV of old weights until its
reset. A load must bring the marks of the weights that the engine had when the load began.
"""

import contextlib
import zlib
from collections.abc import Iterable
from typing import Any

import torch
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.engine.core import CheckpointState, EngineCoreProc
from vllm.v1.executor import abstract
from vllm.v1.request import Request
from vllm.v1.serial_utils import run_method

from tests.simulated.generated.story import TENSOR_ADAPTER, Finding
from tests.simulated.published.engine import Engine, Step, child_of
from tests.simulated.published.runner import Weights
from tests.support import workers
from tests.support.cores import give_core

CHECKPOINTS = {"start": 0, "first": 1, "second": 2}
"""What each checkpoint adds to all parameters of the start."""


class BrokenUpdateError(Exception):
    """The trainer has gone away within an update."""


class Worker(workers.Worker):
    def __init__(self, engine: Engine, rank: int) -> None:
        super().__init__(rank)
        self.was_read_in_sleep = False
        self.strength = 0
        """Like a global variable, it changes the KV and no tensor."""
        self._is_asleep = False
        self._own = engine.ranks[rank]
        self._ranks = len(engine.ranks)
        self._at_start = [tensor.clone() for tensor in self.tensors]
        self._before_sleep: list[torch.Tensor] = []

    @property
    def tensors(self) -> list[torch.Tensor]:
        return [*self.model.parameters(), *self.model.buffers()]

    def get_model(self) -> torch.nn.Module:
        self.was_read_in_sleep |= self._is_asleep  # kvledger would swallow an exception, but a GPU would not survive it
        return self.model

    # -- vLLM's methods ----------------------------------------------------

    def sleep(self, level: int) -> None:
        self._own.connector.unregister_kv_caches()
        self._own.cache.erase()
        self._is_asleep = True
        if level == 2:
            self._before_sleep = [tensor.clone() for tensor in self.tensors]
            for parameter in self.model.parameters():
                parameter.zero_()

    def wake_up(self, tags: list[str] | None) -> None:
        if tags is None or "weights" in tags:
            self._is_asleep = False
        if tags is None or "kv_cache" in tags:
            self._own.connector.restore_kv_caches()

    def get_kv_connector_handshake_metadata(self) -> None:
        """The engine has shaken hands at its start."""

    def synchronize_device(self) -> None:
        """Each forward ends at once."""

    reset_mm_cache = reset_encoder_cache = synchronize_device

    def reload_weights(self, update: str) -> None:
        self.write(update)

    # -- a worker extension ------------------------------------------------

    def write(self, update: str) -> None:
        """`update` is a key of `draws.UPDATES`. A small update changes only the last rank, and undoes itself when repeated."""
        if self._before_sleep:
            self._load(self._before_sleep)
            self._before_sleep = []
        if update in CHECKPOINTS:
            self._load(self._at_start)
            for parameter in self.model.parameters():
                parameter.add_(CHECKPOINTS[update])
        elif update == "half":
            self._write_half()
        elif self.rank == self._ranks - 1:
            self._write_little(update)

    def _load(self, values: Iterable[torch.Tensor]) -> None:
        for tensor, value in zip(self.tensors, values, strict=True):
            tensor.copy_(value)

    def _write_half(self) -> None:
        self.tensors[0].copy_(self._at_start[0] + CHECKPOINTS["first"])
        if self.rank == self._ranks // 2:
            raise BrokenUpdateError

    def _write_little(self, update: str) -> None:
        layer = self.model.layers[-1]
        if update == "one value":
            layer.weight.view(torch.int32)[-1, -1] ^= 1
        elif update == "two rows":
            layer.weight[[2, 3]] = layer.weight[[3, 2]]
        elif update == "a scale":
            layer.scale.neg_()

    def steer(self, strength: int) -> None:
        self.strength = strength

    def empty_probe(self) -> None:
        """Like the liveness probe of prime-rl."""

    def reading_probe(self) -> int:
        return self.rank

    listed_probe = reading_probe


class Executor(abstract.Executor):
    def __init__(self, engine: Engine) -> None:
        self.vllm_config = engine.model.config
        self.sleeping_tags: set[str] = set()
        self.workers = [Worker(engine, rank) for rank in range(len(engine.ranks))]

    def collective_rpc(self, method: Any, timeout: Any = None, args: Any = (), kwargs: Any = None) -> list[Any]:
        """The other ranks go on when one rank fails."""
        results = []
        for worker in self.workers:
            with contextlib.suppress(BrokenUpdateError):
                results.append(run_method(worker, method, args, kwargs or {}))
        if len(results) < len(self.workers):
            raise BrokenUpdateError
        return results

    def check_health(self) -> None:
        """The ranks share this process."""

    _init_executor = check_health


def _checksum(tensors: Iterable[torch.Tensor]) -> int:
    return zlib.crc32(b"".join(tensor.numpy().tobytes() for tensor in tensors))


class Core(EngineCoreProc):
    """`engine` makes the steps."""

    def __init__(self, engine: Engine, *, is_packed: bool, is_in_program: bool) -> None:
        self._is_in_program = is_in_program
        self.engine = engine
        self.vllm_config = engine.model.config
        self.scheduler = engine.scheduler
        self.model_executor = Executor(engine)
        self.workers = self.model_executor.workers
        self.batch_queue = engine.in_flight
        self.engines_running = False
        self.mm_receiver_cache = None
        self._checkpoint_state = CheckpointState.RUNNING
        self._kv_cache_reclaimable = False
        self._idle_state_callbacks = []
        self._weight_version = "default"
        self._start_checksum = self._model_checksum()
        self._loading_steps: dict[int, Step] = {}
        if is_packed:
            self.workers[-1].pack()
        give_core(child_of(self.scheduler.connector).scheduler_side, self)

    @property
    def run_busy_loop(self) -> None:
        """Only an engine with its own process has this method."""
        if self._is_in_program:
            raise AttributeError

    def weights(self) -> Weights:
        """What the ranks hold, by the test's own checksum."""
        model = self._model_checksum() ^ self._start_checksum ^ self.workers[0].strength
        held = [worker.model.lora_manager.held.get(TENSOR_ADAPTER) for worker in self.workers]
        if not all(held):
            return Weights(model)
        adapter = _checksum(lora.lora_a for one in held for lora in one.loras.values())
        return Weights(model, {TENSOR_ADAPTER: adapter})

    def load_adapters(self, output: SchedulerOutput) -> None:
        """A rank reads an adapter's files in the step that first needs them, without any call."""
        for number in {new.lora_request.lora_int_id for new in output.scheduled_new_reqs if new.lora_request}:
            for worker in self.workers:
                if number not in worker.model.lora_manager.held:
                    worker.put_adapter(number, seed=100 + number)
                    self._loading_steps[number] = self.batch_queue[-1]

    def loading_adapters(self) -> set[int]:
        """The adapters whose first step is still in flight."""
        return {number for number, step in self._loading_steps.items() if any(step is one for one in self.batch_queue)}

    def check_sleep(self) -> None:
        if any(worker.was_read_in_sleep for worker in self.workers):
            raise Finding("read in sleep", "kvledger has read the weights of a sleeping rank")

    def _model_checksum(self) -> int:
        return _checksum(tensor for worker in self.workers for tensor in worker.tensors)

    def _send_abort_outputs(self, aborted_reqs: list[Request]) -> None:
        self.engine.aborted += aborted_reqs
