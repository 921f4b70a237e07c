"""The world of a real connector on a trace: its processes, KV memory, a store, and a compute fence.

A rank's threads are real, but they stop at two gates. A fence holds them until the trace opens it. A put or get does not
return until the trace answers it, and its bytes move only when the trace moves them. So a run depends on the trace alone.
"""

import hashlib
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.outputs import KVConnectorOutput

from conformance.refinement import words
from conformance.refinement.world import BLOCK_SIZE, STALL_S, Bounds, Divergence
from harness.memory_store import MemoryStore, read_memory, write_memory
from kvledger.assembly import Parts
from kvledger.cli.units import count
from kvledger.connector import MooncakeLedgerConnector
from kvledger.mooncake.client import NOWHERE, Location
from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind
from kvledger.worker.fence import Fence, FenceTimeoutError
from kvledger_conformance.engine import compat

HOLD_S = 300.0
"""Longest real time that a thread waits at a gate."""
LOAD_TIMEOUT_S, TRANSFER_TIMEOUT_S, QUARANTINE_S = 60.0, 600.0, 600.0
"""On a rank's clock, which moves only when the trace says so."""
LAYERS = compat.Shape().layers
LAYER_BYTES = 8 * BLOCK_SIZE
"""Of one block."""
Content = tuple[str, int]
"""What the model has in a block or an object: a hash and the epoch of the weights."""
JUNK: Content = ("junk", 0)


@dataclass(frozen=True, slots=True)
class Deployment:
    """An engine with the constants of a model."""

    bounds: Bounds
    ranks: int
    blocks: int

    def connector(self, role: KVConnectorRole, parts: Parts, rank: int = 0) -> MooncakeLedgerConnector:
        """The connector of one process."""
        size: dict[str, Any] = {"ranks": self.ranks, "block_size": BLOCK_SIZE, "depth": self.bounds.depth}
        windows = (BLOCK_SIZE,) * len(LAYERS) if self.bounds.slides else ()
        shape = compat.Shape(**size, num_blocks=self.blocks + 1, windows=windows)
        name = MooncakeLedgerConnector.__name__
        config = compat.make_config(compat.Shape(**size), name, MooncakeLedgerConnector.__module__, self._extra(), rank)
        with compat.as_rank(rank, shape):
            made: MooncakeLedgerConnector = type(name, (MooncakeLedgerConnector,), {"parts": parts})(
                config, role, compat.make_cache_config(shape, rank)
            )
        return made

    def _extra(self) -> dict[str, Any]:
        return {
            "master_server_address": "127.0.0.1:1",  # never called: `Client` takes its place
            "weights_version": "model",
            "transfer_mode": "staged" if self.bounds.staged else "direct",
            "staging_bytes": 1 << 16,
            "max_batch_bytes": len(LAYERS) * LAYER_BYTES if self.bounds.staged else 1 << 12,  # a piece for each block
            "max_pinned_blocks": self.bounds.max_pinned,
            "max_store_attempts": self.bounds.max_attempts + 1,
            "stall_timeout_s": STALL_S,
            "load_timeout_s": LOAD_TIMEOUT_S,
            "transfer_timeout_s": TRANSFER_TIMEOUT_S,
            "quarantine_s": QUARANTINE_S,
            # The model has no breaker, no second offer to a full store, and no lookup that is still out.
            "breaker_failures": 100,
            "refused_retry_s": 0,
            "lookup_async": False,
            "lookup_timeout_s": 30,
            "hit_wait_s": 0,
            "shared_load_wait_s": 0,
            "decline_slow_loads": False,
        }


def kv_bytes(content: Content, rank: int) -> bytes:
    """The bytes of a block, layer after layer. They differ for every content, rank, layer and token."""
    noise = hashlib.shake_128(repr((content, rank)).encode()).digest(len(LAYERS) * LAYER_BYTES)
    return bytes(byte & 0xBF for byte in noise)  # finite as floats, because a save refuses NaN


@dataclass(eq=False)
class Call:
    """One put or get. Its bytes may still move after it has returned."""

    kind: Kind
    keys: list[str]
    segments: list[tuple[list[int], list[int]]]
    """Addresses and sizes of each object."""
    codes: dict[int, int] = field(default_factory=dict)
    """By position, for the objects whose transfer is over."""
    returned: threading.Event = field(default_factory=threading.Event)
    pieces: list["Call"] = field(default_factory=list)
    """The calls that this call stands for, if several threads share a job."""

    def end(self) -> None:
        """Let the call return with its codes."""
        for piece in self.pieces:
            places = enumerate(map(self.keys.index, piece.keys))
            piece.codes = {own: self.codes[position] for own, position in places if position in self.codes}
            piece.end()
        self.returned.set()

    def read(self, position: int) -> bytes:
        """What lies in an object's memory now."""
        return read_memory(*self.segments[position])

    def write(self, position: int, data: bytes) -> None:
        """Fill an object's memory, as far as `data` goes."""
        write_memory(*self.segments[position], data)


class Client(MemoryStore):
    """One process's client of the store `objects`. The trace moves the bytes of its puts and gets, and answers them."""

    def __init__(self, objects: dict[str, bytes], *, of_rank: bool) -> None:
        super().__init__(objects)
        self._of_rank = of_rank
        self.calls: list[Call] = []

    def exists(self, keys: list[str]) -> list[int]:
        """A rank always hears no, as if the object came right after the question: so each store of the model has its put."""
        return [0] * len(keys) if self._of_rank else super().exists(keys)

    def locate(self, keys: list[str]) -> list[Location]:
        """The model's master tells no sizes."""
        return [NOWHERE] * len(keys)

    def put(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], **_options: Any) -> list[int]:
        return self._call(Kind.STORE, keys, ptrs, sizes)

    def get(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> list[int]:
        return self._call(Kind.LOAD, keys, ptrs, sizes)

    def _call(self, kind: Kind, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> list[int]:
        if self.closed_in is not None:
            return [int(Code.INVALID_PARAMS)] * len(keys)
        call = Call(kind, keys, list(zip(ptrs, sizes, strict=True)))
        for segments in call.segments:
            self.check_registered(*segments)
        self.calls.append(call)
        call.returned.wait(HOLD_S)
        return [int(call.codes.get(position, Code.TRANSFER_FAIL)) for position in range(len(keys))]

    def close(self, timeout_s: float = 0.0) -> None:
        """Every call returns, now and from now on."""
        super().close(timeout_s)
        for call in self.calls:
            call.returned.set()


class Gate(Fence):
    """A compute fence that passes when the trace says so. That is never before the forward, but it may be later."""

    def __init__(self) -> None:
        super().__init__(None)
        self._decided = threading.Event()
        self._passes = False

    def decide(self, *, passes: bool) -> None:
        """Let the threads go on, or let their wait time out."""
        if not self._decided.is_set():
            self._passes = passes
            self._decided.set()

    def wait(self, *_bound: float, **_options: Any) -> None:
        self._decided.wait(HOLD_S)
        if not self._passes:
            raise FenceTimeoutError("the trace drops this job")


class Rank:
    """One worker process: its connector, its KV cache and its clock. vLLM's model runner calls the hooks in this order."""

    def __init__(self, deployment: Deployment, index: int, objects: dict[str, bytes]) -> None:
        self.index = index
        self.now = 1.0
        self.client = Client(objects, of_rank=True)
        self._fence = Fence(None)
        self._gates: list[Gate] = []
        self._after_forward = Gate()
        self._taken: set[Call] = set()
        self._held = KVConnectorOutput(finished_recving=set())
        connect: Callable[..., Client] = lambda *_, **__: self.client  # noqa: E731
        parts = Parts(
            clock=lambda: self.now, connect_store=connect, record_fence=lambda _: self._fence, self_tests=False
        )
        self.connector = deployment.connector(KVConnectorRole.WORKER, parts, index)
        caches = {layer: torch.zeros((deployment.blocks + 1, BLOCK_SIZE), dtype=torch.int64) for layer in LAYERS}
        self._layers = [cache.numpy().view("uint8") for cache in caches.values()]
        self.connector.register_kv_caches(caches)

    def read(self, block: int) -> bytes:
        """What a block holds."""
        return b"".join(layer[block].tobytes() for layer in self._layers)

    def write(self, block: int, content: Content) -> None:
        """The forward computes a block."""
        data = kv_bytes(content, self.index)
        for n, layer in enumerate(self._layers):
            layer[block] = list(data[n * LAYER_BYTES : (n + 1) * LAYER_BYTES])

    def earlier_forward_runs(self) -> None:
        """The fence that the next step records at its bind passes only with `forward_ended`. An early load does not need it."""
        self._fence = self._after_forward = Gate()
        self._gates.append(self._after_forward)

    def forward_ended(self) -> None:
        self._after_forward.decide(passes=True)

    def begin_step(self, metadata: Any, *, stores: bool) -> Gate:
        """Launch a step's forward. Returns the fence behind that forward; only a step that `stores` is held by it."""
        self._gates.append(gate := Gate())
        self.connector.handle_preemptions(metadata)
        self.connector.bind_connector_metadata(metadata)
        self._fence = gate if stores else Fence(None)
        self.connector.start_load_kv(None)
        self.connector.wait_for_save()
        self._fence = Fence(None)
        return gate

    def poll(self, after_s: float = 0.0) -> None:
        """Let time pass, and ask for results. As in vLLM 0.35, they are held until the next output leaves."""
        self.now += after_s
        results = self.connector.get_transfer_results(set())
        self._held.finished_recving |= results.finished_recving or set()
        self._held.failed_recving |= results.failed_recving or set()
        self._held.invalid_block_ids |= self.connector.get_block_ids_with_load_errors()

    def hand_in(self, output: KVConnectorOutput) -> Any:
        """Add all results to a step's output. Returns what the rank has told the scheduler side now, if anything."""
        self.poll()
        held, self._held = self._held, KVConnectorOutput(finished_recving=set())
        output.finished_recving = (output.finished_recving or set()) | held.finished_recving
        output.failed_recving |= held.failed_recving
        output.invalid_block_ids |= held.invalid_block_ids
        news, earlier = self.connector.build_connector_worker_meta(), output.kv_connector_worker_meta
        output.kv_connector_worker_meta = earlier.aggregate(news) if earlier and news else earlier or news
        self.connector.clear_connector_metadata()
        return news

    def take_call(self, kind: Kind, order: Callable[[str], int] = len, pieces: int = 1) -> Call:
        """The put or get that the threads have begun for one job. `order` gives the position of a key in the job.

        Raises:
            Divergence: the threads are in another number of calls than the job has `pieces`.
        """
        calls = sorted(self.new_calls(kind), key=lambda call: order(call.keys[0]))
        if len(calls) != pieces:
            claim = f"begin {{}} for a {kind.value} on {words.rank(self.index)}"
            raise Divergence(words.contrast(claim, count(len(calls), "call"), count(pieces, "call")))
        self._taken.update(calls)
        keys, segments = [key for call in calls for key in call.keys], [one for call in calls for one in call.segments]
        return Call(kind, keys, segments, pieces=calls)

    def new_calls(self, kind: Kind) -> list[Call]:
        """Calls that the trace has not taken yet."""
        return [call for call in self.client.calls if call.kind is kind and call not in self._taken]

    def close(self) -> None:
        """Open every gate, and end the threads."""
        self.client.close()
        for gate in self._gates:
            gate.decide(passes=False)
        self.connector.shutdown()
