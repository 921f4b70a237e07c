"""The suite's engine around kvledger on a real store, whose clients fail as told, and what must hold when it is idle."""

import contextlib
import dataclasses
import functools
import itertools
import re
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, ClassVar, cast

import numpy as np
import torch
from vllm import SamplingParams
from vllm.lora.request import LoRARequest
from vllm.v1.request import Request, RequestStatus

from harness.faults import FaultyStore
from harness.faulty_connector import WrappedParts
from harness.store_secret import store_secret
from kvledger.cache.layers import PLACE_BYTES
from kvledger.cipher import ENCRYPTION_BYTES, Cipher
from kvledger.connector import MooncakeLedgerConnector
from kvledger.keys import COMPRESSED, HIDDEN, PACKED, KeySpace, parse_key
from kvledger.local_store.attachment import LocalStore
from kvledger.local_store.own_secret import FILE_NAME
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.master_http import list_keys
from kvledger.secret import Secret
from kvledger.settings.config import Settings
from kvledger.worker.memory.zstd_objects import decompress
from kvledger_conformance.engine import oracle
from kvledger_conformance.engine.compat import Shape
from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.suite.kvledger import StreamFence
from kvledger_conformance.suite.targets import Target, running
from tests.support.ciphers import decrypt
from tests.support.clients import connect
from tests.support.limits import HANG_S

PROMPT = list(range(100, 120))
"""Five blocks. A hit has four of them at most: a token is always left to compute."""
NOTE = re.compile(r"@g100\d@")
"""In the key of a note, which is no block."""
SHAPE = Shape(num_blocks=33, max_model_len=64, max_num_seqs=8, max_num_batched_tokens=64, load_failures="fail")


def connect_faulty_store(settings: Settings, *, segment_bytes: int, buffer_bytes: int, name: str) -> StoreClient:
    """`Parts.connect_store`: a client that fails as told. It uses TCP whatever the engine's protocol is."""
    settings = dataclasses.replace(settings, protocol="tcp")
    inner = connect(settings, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name)
    FaultyConnector.clients[name] = client = FaultyStore(inner)
    return client


class FaultyConnector(MooncakeLedgerConnector):
    """kvledger with every store client wrapped for faults."""

    clients: ClassVar[dict[str, FaultyStore]]
    """By name ("lookup", "rank0", ...), of the engine that is being built."""
    parts = WrappedParts(connect_store=connect_faulty_store, record_fence=StreamFence)  # type: ignore[arg-type]


class LiveEngine(Engine):
    """An engine that runs in real time. Made by `live_engine`."""

    store: LocalStore
    clients: dict[str, FaultyStore]
    cache_prefix: str
    format: int
    secrets: tuple[Secret, ...]
    direct: bool
    """Whether objects have the order of direct transfers: one layer of a block after the other."""

    def add(self, request_id: str, prompt: Sequence[int], max_tokens: int = 4, stop: int = 0) -> Request:
        return super().add(request_id, list(prompt), max_tokens, stop)

    def serve(self, request_id: str, prompt: Sequence[int], max_tokens: int = 4) -> int:
        """Add a request and step until the engine is idle. Returns how many tokens came from the store."""
        self.add(request_id, prompt, max_tokens)
        return self.run_to_idle()

    def serve_with(
        self, request_id: str, prompt: list[int], *, adapter: Path | None = None, options: Any = None, answer: int = 2
    ) -> int:
        """The same with an adapter called "style", or with options for kvledger beside another connector's."""
        lora = adapter and LoRARequest("style", 1, str(adapter))
        extra = {"kv_transfer_params": {} if options is None else {"do_remote_decode": False, "kvledger": options}}
        params: Any = SamplingParams(temperature=0, max_tokens=answer, ignore_eos=True, extra_args=extra)
        request = Request(request_id, list(prompt), params, None, lora_request=lora, block_hasher=self.hasher)
        self.submit(request)
        return self.run_to_idle()

    def submit(self, request: Request) -> None:
        """Add a request that the test has made itself."""
        self.requests[request.request_id] = request
        self.weights_of[id(request)] = self.weights
        self.note_prefixes()
        self.scheduler.add_request(request)

    def abort(self, request_id: str) -> None:
        self.scheduler.finish_requests(request_id, RequestStatus.FINISHED_ABORTED)

    def run(self, until: Callable[[], bool], *, timeout_s: float = HANG_S) -> None:
        """Step until the condition holds. Raises TimeoutError."""
        deadline = time.monotonic() + timeout_s
        while not until():
            if time.monotonic() > deadline:
                raise TimeoutError(f"after {self.steps} steps: {self.connector.snapshot()}")
            output = self.step()
            if output is None or not output.num_scheduled_tokens:
                time.sleep(0.001)  # what EngineCore does after a step that executed nothing

    def run_to_idle(self, *, timeout_s: float = HANG_S) -> int:
        """Step until vLLM itself would stop stepping. Returns how many tokens came from the store meanwhile."""
        before = self.connector.snapshot()["hit_tokens"]
        self.run(lambda: not self.busy, timeout_s=timeout_s)
        return int(self.connector.snapshot()["hit_tokens"] - before)

    def await_files(self) -> None:
        """Wait until the folder is up to date, if the engine has a folder."""
        for rank in self.ranks:
            assert all(keeper.wait_idle(HANG_S) for keeper in rank.connector.rank_side.keepers)

    def forget_objects(self) -> None:
        """Remove this engine's objects from the store's memory. Their files stay."""
        assert self.clients["rank0"]._inner.remove_by_prefix(self.stored_prefix(), force=True)
        assert self.stored_keys() == []

    @property
    def key_space(self) -> KeySpace:
        return cast("KeySpace", self.connector.scheduler_side.keys)

    def names_of(self, keys: Iterable[str]) -> list[str]:
        """How the store's memory, and so each of `clients`, knows these keys. Tiers know the keys themselves."""
        return Cipher(self.key_space).names(keys) if self.key_space.store_secrets else list(keys)

    def key_of(self, name: str) -> str:
        """Undo `names_of`. The hash is empty if no request of this engine has had that block."""
        if not name.startswith(f"kvl{HIDDEN}@"):
            return name
        start = name.partition("@")[2].rpartition("@")[0]
        for number in dict.fromkeys((self.format, *range(COMPRESSED + 1), PACKED)):
            known = self._keys_by_name.setdefault((number, start, len(self.names)), {})
            if not known:
                keys = [f"kvl{number}@{start}@{one.hex()}" for one in self.names]
                known.update(zip(self.names_of(keys), keys, strict=True))
            if name in known:
                return known[name]
        return f"kvl{self.format}@{start}@"

    @functools.cached_property
    def _keys_by_name(self) -> dict[tuple[int, str, int], dict[str, str]]:
        return {}

    def stored_prefix(self, epoch: str = "") -> str:
        """How the names of this engine's objects begin in the store's memory."""
        return self._stored(self.key_space.prefix(epoch))

    def _stored(self, prefix: str) -> str:
        return f"kvl{HIDDEN}@{prefix.partition('@')[2]}" if self.key_space.store_secrets else prefix

    # -- what must hold ----------------------------------------------------

    def assert_right(self) -> None:
        """Once idle: every finished request has the right tokens, nothing is held, the store holds no wrong byte."""
        self.run_to_idle()
        self.assert_outputs()
        self.assert_idle()
        assert self.poisoned() == []

    def assert_outputs(self) -> None:
        """Every request that was not aborted has the tokens its prompt must lead to."""
        for request_id, request in self.all_requests():
            if request.status is not RequestStatus.FINISHED_ABORTED:
                right = oracle.right_output(request.prompt_token_ids, request.max_tokens, self.weights)
                assert list(request.output_token_ids) == right, request_id

    def assert_idle(self) -> None:
        """Block references are back to none, and no per-request entry is left on either side."""
        assert [b.block_id for b in self.pool.blocks if b.ref_cnt and not b.is_null] == []
        snapshot = self.connector.snapshot()
        assert (snapshot["blocks_pinned"], snapshot["open_jobs"], snapshot["generations"]) == (0, 0, 0)
        view = self.connector.scheduler_side.view()
        assert (view.asked, view.admitted, view.saving, view.ledger.nohit) == (set(), 0, set(), set())
        assert all(rank.connector.rank_side.wait_idle(0.0) for rank in self.ranks)

    def stored_keys(self) -> list[str]:
        """The names of the objects of this engine's key space in the store, of every epoch of it. See `key_of`."""
        namespace = self.connector.snapshot()["namespace"]
        space = KeySpace(namespace=namespace, cache_prefix=self.cache_prefix, format=self.format, secrets=self.secrets)
        start = self._stored(space.prefix()).removesuffix("@")
        return [k for k in list_keys(self.store.metrics_port) if k.startswith(start) and not NOTE.search(k)]

    def plain_keys(self) -> list[str]:
        """`stored_keys` as tiers know them, and with vLLM's hashes."""
        return [self.key_of(name) for name in self.stored_keys()]

    def hash_in(self, key: str) -> bytes:
        """vLLM's hash of the block of a key. With a secret it is empty if no request of this engine has had that block."""
        shown = parse_key(self.key_of(key)).block_hash
        if not self.secrets:
            return shown
        hidden = self.secrets[0].hide_blocks(key.rsplit("@", 3)[0], self.names)
        return dict(zip(hidden, self.names, strict=True)).get(shown, b"")

    def poisoned(self) -> list[str]:
        """Keys whose stored bytes are not what their block hash stands for."""
        reader = self.clients["rank0"]._inner  # faults are for the engine
        most = max(1, self.shape.heads) * (len(oracle.LAYERS) * self.shape.block_size + 2) + ENCRYPTION_BYTES // 8
        buffer = torch.zeros(most, dtype=torch.int64)
        reader.register(buffer.data_ptr(), buffer.nbytes)
        wrong = []
        for key in self.stored_keys():
            parsed = dataclasses.replace(parse_key(key), block_hash=self.hash_in(key))
            tokens = self.names.get(parsed.block_hash)
            writer, rank = self._writer_of(parsed)
            group = list(self.shape.groups.values())[parsed.group]
            layers = [layer for layer in writer.places_of(rank) if layer in group]
            mine, width = writer.heads_of(rank, group[0]), writer.rank_heads
            size = width * (len(layers) * self.shape.slots * 8 or PLACE_BYTES)
            size += 0 if self.key_of(key).startswith(("kvl0", "kvl1")) else 16 * (width if parsed.shards else 1)
            is_whole = self._read(key, buffer, size)
            by_layer, by_head = itertools.product(layers, mine), ((x, head) for head in mine for x in layers)
            right = [
                cell
                for layer, head in (by_layer if self.direct else by_head)
                for cell in writer.held(rank, self._whole(parsed.block_hash, layer, head))
            ]
            stored = buffer[: len(right)].tolist()
            if not is_whole or tokens is None or any(r not in (None, s) for r, s in zip(right, stored, strict=True)):
                wrong.append(key)
        reader.unregister(buffer.data_ptr())
        return wrong

    def _read(self, key: str, buffer: torch.Tensor, size: int) -> bool:
        """Whether `buffer` now begins with the plain object, and the object has this size."""
        reader = self.clients["rank0"]._inner
        secrets = self.key_space.memory_secrets
        if not secrets:
            return reader.get([key], [[buffer.data_ptr()]], [[size]]) == [size]
        (arrived,) = reader.get([key], [[buffer.data_ptr()]], [[size + ENCRYPTION_BYTES]])
        row = buffer.numpy().view(np.uint8)
        return arrived > 0 and decompress(row[:size], decrypt(secrets[0], key, row[:arrived].copy(), row))

    def _writer_of(self, key: Any) -> tuple[Shape, int]:
        """The shape of the engine that has stored an object, and the first rank that holds its bytes."""
        shape = self.shape
        if key.shards:  # any tensor parallel size may have written it
            return dataclasses.replace(shape, ranks=key.shards * shape.stages, prefill_ranks=1), key.shard
        return shape, key.shard * (shape.prefill_ranks if shape.context_ranks == 1 else 1)

    def _whole(self, name: bytes, layer: int, head: int) -> tuple[int | None, ...]:
        """The right cells of a block; None: whatever is there."""
        known = self.image(name, layer, head, self.weights) if name in self.names else ()
        return (*known, *[None] * (self.shape.block_size - len(known)))


@contextlib.contextmanager
def live_engine(
    store: LocalStore,
    *,
    cache_prefix: str = "",
    connector: type = FaultyConnector,
    around: Callable[[dict[str, Any]], dict[str, Any]] = lambda extra: extra,
    **settings: Any,
) -> Iterator[LiveEngine]:
    """An engine on the store, closed at the end. vLLM's own policy is to end requests whose load failed.

    `settings` are fields of `Shape`, and settings of kvledger.
    `connector` may be one that has kvledger among others; `around` makes its settings of kvledger's.
    """
    of_shape = {field.name: settings.pop(field.name) for field in dataclasses.fields(Shape) if field.name in settings}
    shape = dataclasses.replace(SHAPE, **of_shape)

    extra = {
        "master_server_address": store.master_address,
        "mode": "standalone-store",
        "staging_bytes": "1MiB",
        "max_batch_bytes": "64KiB",
        "shutdown_timeout_s": 5.0,
        "lookup_wait_s": 0.5,
        "cache_prefix": cache_prefix,
        "store_secret": store_secret(settings),
        **settings,
    }
    clients: dict[str, FaultyStore] = {}
    FaultyConnector.clients = clients
    target = Target("kvledger", connector.__module__, connector.__name__, lambda _: around(extra))
    with running(target, shape, store.master_address, kind=LiveEngine) as engine:
        assert isinstance(engine, LiveEngine)
        engine.store, engine.clients, engine.cache_prefix = store, clients, cache_prefix
        engine.format = engine.connector.scheduler_side.keys.format
        engine.secrets = engine.connector.scheduler_side.keys.secrets
        engine.direct = settings.get("transfer_mode") == "direct" or "protocol" in settings
        yield engine


def on_embedded(folder: Path, **more: Any) -> Callable[[dict[str, Any]], dict[str, Any]]:
    """`around` for an engine without a master's address: kvledger finds the store by its folder, and takes its own secret.

    A store that has no secret yet gets the one of the engines that name its master, so that all of them share.
    """
    with contextlib.suppress(OSError):
        Path(folder).mkdir(mode=0o700, parents=True, exist_ok=True)
        if not Path(folder, FILE_NAME).exists():
            shutil.copy(store_secret(), Path(folder, FILE_NAME))
    own = {"embedded_dir": str(folder), "global_segment_size": "32MiB", **more}

    def around(extra: dict[str, Any]) -> dict[str, Any]:
        is_default = extra.get("store_secret") == store_secret(extra)
        left_out = ("master_server_address", "mode", *["store_secret"] * is_default)
        return {name: value for name, value in extra.items() if name not in left_out} | own

    return around
