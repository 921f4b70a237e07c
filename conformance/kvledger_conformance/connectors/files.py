# ruff: noqa: ARG002 - the hooks' signatures are vLLM's
"""A connector that keeps every property, for you to copy: each full block of a prompt goes to a file on each rank.

A save has two parts. One thread copies the blocks to host memory while they are pinned, and another one writes the files.
So no block ever waits for the store, and no save has to be put off. Comments name the property that a rule keeps.

It needs vLLM 0.32 or later, and gets no model with several cache groups (`SupportsHMA`). It never deletes a file, and its lookups
and loads have no time limit. `kvledger-conformance --target files` checks it.
"""

import itertools
import logging
import sys
import threading
import uuid
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import torch
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_manager import KVCacheBlocks
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request

from kvledger_conformance.testing import Setup, target

logger = logging.getLogger(__name__)
Blocks = list[tuple[str, int]]  # each block's key, and its number in the KV cache


@dataclass
class Store:
    """A folder with a file for each key and rank. Each call may raise `OSError`."""

    folder: Path

    def put(self, key: str, rank: int, data: bytes) -> None:
        part = self.folder / f"{key}.{rank}.part"
        part.write_bytes(data)
        part.replace(part.with_suffix(""))  # a lookup never sees half a file (stored-bytes-right)

    def get(self, key: str, rank: int) -> bytes:
        return (self.folder / f"{key}.{rank}").read_bytes()

    def exists(self, key: str, rank: int) -> bool:
        return (self.folder / f"{key}.{rank}").exists()


@dataclass
class Plan(base.KVConnectorMetadata):  # type: ignore[misc]  # mypy does not follow vLLM
    """What the ranks shall begin in one step. Saves have numbers, because they outlive preemptions and requests."""

    saves: dict[int, Blocks] = field(default_factory=dict)
    loads: dict[str, Blocks] = field(default_factory=dict)


@dataclass
class Copied(base.KVConnectorWorkerMetadata):  # type: ignore[misc]
    """The saves that need their blocks no more: a pair of save and rank for each."""

    pairs: set[tuple[int, int]]

    def aggregate(self, other: Self) -> "Copied":
        return Copied(self.pairs | other.pairs)


@dataclass
class Progress:
    """What the scheduler's side knows of a request."""

    request: Request
    stored: int = 0  # leading blocks that are in the store, or on their way
    hit: range = range(0)  # the blocks that the last lookup has offered
    loaded_at: int = -1  # the request's number of preemptions at its last load


class FilesConnector(base.KVConnectorBase_V1):  # type: ignore[misc]
    """Both roles in one class, as vLLM wants it. Its settings are `path` and `backlog_bytes`."""

    def __init__(self, vllm_config: VllmConfig, role: base.KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self._settings = vllm_config.kv_transfer_config.kv_connector_extra_config
        self._store, self._size = Store(Path(self._settings["path"])), vllm_config.cache_config.block_size
        self._rank, self._ranks = vllm_config.parallel_config.rank, range(vllm_config.parallel_config.world_size)
        # A block's hash says nothing of the weights, so keys last only until a reset or the engine's end.
        self._generation = uuid.uuid4().hex
        self._requests: dict[str, Progress] = {}
        self._pins: dict[int, tuple[list[Any], set[int]]] = {}  # a save's blocks, and the ranks that still read them
        self._plan, self._numbers = Plan(), itertools.count()
        self._copier, self._writer, self._reader = (ThreadPoolExecutor(1) for _ in range(3))
        self._saves: dict[int, Future[None]] = {}
        self._loads: dict[str, Future[set[int]]] = {}
        self._bad: set[int] = set()

    # -- scheduler side: what is there, what to load, what to save

    def bind_gpu_block_pool(self, gpu_block_pool: BlockPool) -> None:
        self._pool = gpu_block_pool

    def on_new_request(self, request: Request) -> None:
        self._requests[request.request_id] = Progress(request)

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> tuple[int, bool]:
        progress = self._requests[request.request_id]
        if progress.loaded_at == request.num_preemptions:
            return 0, False  # vLLM asks again because the load has failed (bounded-retries)
        # The last token is always computed. The lookup begins at block 0, since vLLM may have blocks that the store lacks.
        keys = self._keys(request, range((request.num_tokens - 1) // self._size))
        progress.stored = len(list(itertools.takewhile(self._is_stored, keys)))
        progress.hit = range(num_computed_tokens // self._size, progress.stored)
        return len(progress.hit) * self._size, bool(progress.hit)  # True: load in the background

    def update_state_after_alloc(self, request: Request, blocks: KVCacheBlocks, num_external_tokens: int) -> None:
        if num_external_tokens:  # a lookup is only an offer, and vLLM may take less (one-completion-per-load)
            progress = self._requests[request.request_id]
            progress.loaded_at = request.num_preemptions
            taken = progress.hit[: num_external_tokens // self._size]
            self._plan.loads[request.request_id] = self._blocks(request, taken)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> Plan:
        for name, count in scheduler_output.num_scheduled_tokens.items():
            progress = self._requests[name]
            request, computed = progress.request, progress.request.num_computed_tokens
            # What a failed load did not bring is computed now, and stored again (store-is-used).
            first = min(progress.stored, computed // self._size)
            # Only full blocks, and only after the load's report: nothing is computed on a failed load (stored-bytes-right).
            end = min(computed + count, request.num_prompt_tokens) // self._size
            if blocks := self._blocks(request, range(first, end)):
                number, pinned = next(self._numbers), [self._pool.blocks[block] for _, block in blocks]
                self._pool.touch(pinned)  # a preemption frees the request's blocks at once (blocks-held-during-dma)
                self._pins[number], self._plan.saves[number] = (pinned, set(self._ranks)), blocks
                progress.stored = end
        plan, self._plan = self._plan, Plan()
        return plan

    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        for number, rank in sorted(getattr(connector_output.kv_connector_worker_meta, "pairs", ())):
            pinned, readers = self._pins[number]
            readers.remove(rank)
            if not readers:  # once, and after the slowest rank (references-exact, blocks-held-during-dma)
                del self._pins[number]
                self._pool.free_blocks(reversed(pinned))  # vLLM shall evict a prefix from its end

    def has_pending_push_work(self) -> bool:
        return bool(self._pins)  # reports come only with steps, so vLLM must go on stepping (goes-idle)

    def request_finished(self, request: Request, block_ids: list[int]) -> tuple[bool, None]:
        del self._requests[request.request_id]
        return False, None  # saves have their pins, and vLLM itself keeps the blocks of a load

    def reset_cache(self) -> bool:
        # vLLM calls this even if it has kept its own cache, whose old KV must get no new key (nothing-stale-after-reset).
        if self._pool.get_num_free_blocks() < self._pool.num_gpu_blocks - 1:  # the null block is never free
            return False
        self._generation = uuid.uuid4().hex  # a put that is still on its way has an old key
        return True

    def _keys(self, request: Request, places: range) -> list[str]:
        return [f"{self._generation}-{one.hex()}" for one in request.block_hashes[places.start : places.stop]]

    def _blocks(self, request: Request, places: range) -> Blocks:
        # vLLM's own table: a copy would be wrong after a preemption (stored-bytes-right).
        (table,) = self._kv_cache_manager.get_block_ids(request.request_id)
        pairs = zip(self._keys(request, places), table[places.start :], strict=False)
        # In place of a block that has left a sliding window, the table has the null block (stored-bytes-right).
        return [(key, block) for key, block in pairs if not self._pool.blocks[block].is_null]

    def _is_stored(self, key: str) -> bool:
        try:
            return all(self._store.exists(key, rank) for rank in self._ranks)
        except OSError:
            return False  # a failed lookup is a miss (engine-alive)

    # -- rank side: hooks never wait, and threads move the bytes

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        self._caches = list(kv_caches.values())  # the first dimension is the block
        block_bytes = sum(cache[0].nbytes for cache in self._caches)
        self._room = threading.Semaphore(self._settings.get("backlog_bytes", 4 << 30) // block_bytes)

    def start_load_kv(self, forward_context: object, **kwargs: object) -> None:
        for name, blocks in self._get_connector_metadata().loads.items():
            self._loads[name] = self._reader.submit(self._load, torch.cuda.current_stream().record_event(), blocks)

    def wait_for_layer_load(self, layer_name: str) -> None:
        pass

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: object, **kwargs: object) -> None:
        pass

    def wait_for_save(self) -> None:
        has_failed = sys.exception() is not None  # up to 0.33, vLLM also gets here if the forward has raised
        for number, blocks in self._get_connector_metadata().saves.items():
            forward = torch.cuda.current_stream().record_event()
            self._saves[number] = self._copier.submit(self._copy, forward, [] if has_failed else blocks)

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, set[str]]:
        over = {name for name, load in self._loads.items() if load.done()}
        for name in over:  # also a load that has failed, or whose request was aborted (one-completion-per-load)
            self._bad |= self._loads.pop(name).result()
        return None, over

    def get_block_ids_with_load_errors(self) -> set[int]:
        bad, self._bad = self._bad, set()  # in the same step as the load's report (load-errors-complete)
        return bad

    def build_connector_worker_meta(self) -> Copied | None:
        over = [number for number, save in self._saves.items() if save.done()]  # also a failed one (goes-idle)
        for number in over:
            if error := self._saves.pop(number).exception():
                logger.warning("Blocks were not copied for a save: %s", error)
        return Copied({(number, self._rank) for number in over}) if over else None

    def shutdown(self) -> None:
        for thread in (self._copier, self._writer, self._reader):
            thread.shutdown(wait=False, cancel_futures=True)  # the store may hang

    def _copy(self, forward: torch.cuda.Event, blocks: Blocks) -> None:
        forward.synchronize()  # the hook has returned long before the GPU writes the KV (stored-bytes-right)
        for key, block in blocks:
            data = torch.stack([cache[block] for cache in self._caches]).cpu().view(torch.uint8).numpy().tobytes()
            if not self._room.acquire(blocking=False):
                return  # the store hangs or lags, and to wait for it would keep the blocks (bounded-pins)
            self._writer.submit(self._write, key, data)

    def _write(self, key: str, data: bytes) -> None:
        try:
            self._store.put(key, self._rank, data)
        except OSError as error:  # the next request with this prefix misses, and stores it (store-is-used)
            logger.warning("A block was not stored: %s", error)
        finally:
            self._room.release()

    def _load(self, earlier: torch.cuda.Event, blocks: Blocks) -> set[int]:
        """Fill the blocks, and return those that have not arrived."""
        earlier.synchronize()  # a step in flight may still write them for their last owner (no-write-under-dma)
        first, missing = self._caches[0], {block for _, block in blocks}
        try:
            for key, block in blocks:
                data = torch.frombuffer(bytearray(self._store.get(key, self._rank)), dtype=first.dtype)
                for cache, layer in zip(self._caches, data.view(len(self._caches), *first.shape[1:]), strict=True):
                    cache[block].copy_(layer)
                missing.remove(block)
        except (OSError, RuntimeError, ValueError) as error:  # torch refuses a file of another size
            logger.warning("%d blocks were not loaded: %s", len(missing), error)
        torch.cuda.current_stream(first.device).synchronize()  # report only what has landed (computes-on-right-bytes)
        return missing


@target(f"{__name__}:FilesConnector")
def files(setup: Setup) -> dict[str, Any]:
    for call in ("put", "get", "exists"):
        setup.intercept(Store, call, call)
    setup.follow_clock()  # no module of this connector reads the time
    return {"path": str(setup.folder)}
