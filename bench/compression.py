"""What the default's packing gains and costs: the room of a full store, hits and saves, and their passes on one core.

For the room, each connector has its defaults and a store of 1 GiB, which prompts fill three times. The figure is the mean of the
KV that the store has after each prompt, once it is full. The caches hold the KV of a real model, in that model's shape.

The hits and saves are those of `encryption`. `compression: off` with `store_secret: off` takes the same steps as 0.9.0.
The passes are those of a GPU host, with real KV in objects of 640 KiB, as a rank of Llama 70B on eight GPUs has them.
"""

import contextlib
import gc
import statistics
import time
from collections.abc import Callable
from functools import partial

import numpy as np
import torch

from bench import real_kv, transfer
from bench.comparison import BASELINE, MEASURED, Comparison, in_turns
from bench.connectors import by_default
from bench.encryption import WAYS, Settings, compare_transfers
from bench.engine import BenchEngine
from bench.harness import IN_TREE, KVLEDGER, Findings, Options
from bench.prompts import prompt_of
from kvledger.cipher import Cipher
from kvledger.keys import PACKED, KeySpace
from kvledger.mooncake.master_http import list_keys
from kvledger.runtime.scratch import copy
from kvledger.secret import Secret
from kvledger.worker.memory.checksum import KeyedChecksum
from kvledger.worker.memory.copy_loop import Unusable
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.one_pass import OnePass
from kvledger.worker.memory.staging import Slot
from kvledger_conformance.engine import compat

STORE_BYTES, PROMPT_BLOCKS, FILLS = 1 << 30, 32, 3
MOST_HEADS = 4
"""The simulated model cannot have twelve, so further heads become further layers."""
PLAIN = {"store_secret": "off", "compression": "off"}
UNENCRYPTED: Settings = {MEASURED: {"store_secret": "off"}, BASELINE: PLAIN}
DEFAULTS: Settings = {MEASURED: {}, BASELINE: PLAIN}
OBJECT_BYTES, OBJECTS = 640 << 10, 400


def run(options: Options) -> Findings:
    """Raises RuntimeError if this processor does not pack."""
    torch.set_num_threads(1)
    found = Findings()

    def add(comparison: Comparison) -> None:
        options.say(comparison.table())
        found.tables.append(comparison.table())
        found.notes[comparison.title] = dict(comparison.rows)

    parts = options.only or ("room", "passes", "transfers")
    if "room" in parts:
        add(_room(options))
    gc.collect()
    gc.freeze()  # as vLLM's engine does once it is up
    if "passes" in parts:
        add(_passes(options))
    for way, deploy in WAYS.items() if "transfers" in parts else ():
        for heading, settings in (("packed", UNENCRYPTED), ("packed and encrypted", DEFAULTS)):
            options.say(f"  {way}, {heading}")
            comparison = Comparison(f"{way}, {heading}", heading, "plain")
            for block_bytes in transfer.BLOCK_BYTES[: 1 if options.quick else None]:
                compare_transfers(comparison, deploy, settings, block_bytes, options)
            add(comparison)
    return found


def _room(options: Options) -> Comparison:
    comparison = Comparison("KV in a full store, as a share of its size", KVLEDGER, IN_TREE)
    for name in real_kv.MODELS:
        kv = real_kv.blocks(name, transfer.BLOCK)
        for column, side in ((MEASURED, KVLEDGER), (BASELINE, IN_TREE)):
            options.say(f"  {name}, {side}")
            row = f"{name}, blocks of {kv[:, 0].nbytes >> 10} KiB"
            comparison.add(row, column, _held_share(side, kv, STORE_BYTES >> 2 * options.quick))
    return comparison


def _held_share(side: str, kv: torch.Tensor, store_bytes: int) -> float:
    if kv.shape[2] > MOST_HEADS:  # the objects keep their size and their values
        kv = kv.unflatten(2, (-1, MOST_HEADS)).transpose(1, 2).flatten(0, 1).contiguous()
    layers, blocks, heads, _, width = kv.shape
    shape = compat.Shape(
        block_size=transfer.BLOCK,
        layers=tuple(f"layer{i}" for i in range(layers)),
        heads=heads,
        cell_floats=width // 4,
        bf16=True,
        num_blocks=blocks,
        max_model_len=(PROMPT_BLOCKS + 1) * transfer.BLOCK,
        max_num_batched_tokens=2 * PROMPT_BLOCKS * transfer.BLOCK,
    )
    block_bytes, counts = int(kv[:, 0].nbytes), list[int]()
    prompts = store_bytes // (PROMPT_BLOCKS * block_bytes)
    with by_default(side, store_bytes) as store, store.environment():
        engine = BenchEngine(side, shape, memory=lambda _: kv.clone(), **store.settings)
        with contextlib.closing(engine):
            for number in range(FILLS * prompts):
                engine.add(prompt_of(number, PROMPT_BLOCKS * transfer.BLOCK + 1))
                engine.run()
                time.sleep(0.02)  # the master looks at its fill level every 10 ms
                counts.append(len(list_keys(store.metrics_port)))
    return statistics.mean(counts[-prompts:]) * block_bytes / store_bytes


class _Passes:
    """What a rank beside a GPU does between its staging rows and the store's memory."""

    def __init__(self) -> None:
        self._kv = torch.empty((OBJECTS, OBJECT_BYTES), dtype=torch.uint8)
        real_kv.fill(self._kv)
        loop = OnePass.of(CacheLayout.from_tensors({"layer": self._kv}, OBJECTS))
        packer = loop if isinstance(loop, Unusable) else loop.packer()
        if isinstance(loop, Unusable) or isinstance(packer, Unusable):
            raise RuntimeError(f"this processor does not pack: {packer}")
        self._loop, self._packer = loop, packer
        self._rows, self._store = (
            Slot(0, rows.data_ptr(), rows, rows.shape[1])
            for rows in torch.zeros((2, OBJECTS, OBJECT_BYTES + 4096), dtype=torch.uint8)
        )
        self._checksum = KeyedChecksum(range(1))
        self._cipher = Cipher(KeySpace(namespace="n", store_secrets=(Secret(bytes(32)),)))
        self._keys = [f"kvl{PACKED}@n@r0@g0@{number:064x}" for number in range(OBJECTS)]
        self._names = self._cipher.names(self._keys)

    def seconds(self, *, packs: bool, encrypts: bool) -> tuple[float, float]:
        """Of a save and of a hit. Raises RuntimeError if the bytes do not come back."""
        kv_rows, sizes = self._rows.rows[:, :OBJECT_BYTES], list[int]()
        kv_rows.copy_(self._kv)
        save_s = _cpu_s(lambda: sizes.extend(self._save(packs=packs, encrypts=encrypts)))
        kv_rows.zero_()
        hit_s = _cpu_s(partial(self._hit, sizes, encrypts=encrypts))
        if not np.array_equal(kv_rows.numpy(), self._kv.numpy()):
            raise RuntimeError("a hit has changed the KV")
        return save_s, hit_s

    def _save(self, *, packs: bool, encrypts: bool) -> list[int]:
        self._loop.sign(self._rows, self._checksum.without_sums() if encrypts else self._checksum, self._keys)
        sizes = []
        for key, name, row, place in zip(
            self._keys, self._names, self._rows.addresses, self._store.addresses, strict=True
        ):
            size = self._packer.pack(row, key) if packs else OBJECT_BYTES + self._checksum.trailer_bytes
            if encrypts:
                size = self._cipher.encrypt(key, name, row, size, place)
            else:
                copy(place, row, size)
            sizes.append(size)
        return sizes

    def _hit(self, sizes: list[int], *, encrypts: bool) -> None:
        loop, keys, rows, places = self._loop, self._keys, self._rows.addresses, self._store.addresses
        if not encrypts:
            loop.load_rows(loop.objects(places, sizes, self._checksum), rows, self._checksum, keys, settled=False)
            return
        checksum = self._checksum.without_sums()
        for some, private in loop.private_rows(OBJECTS):
            plain = list(
                map(self._cipher.decrypt_whole, keys[some], self._names[some], places[some], sizes[some], private)
            )
            loop.load_rows(loop.objects(private, plain, checksum), rows[some], checksum, keys[some], settled=True)


def _cpu_s(work: Callable[[], None]) -> float:
    begin = time.thread_time()
    work()
    return time.thread_time() - begin


def _passes(options: Options) -> Comparison:
    comparison, passes = Comparison("the passes on one core, CPU s/GB", "packed", "plain and unencrypted"), _Passes()
    for _, side in in_turns(options.repetitions(21, 1)):
        for how, encrypts in (("without encryption", False), ("with encryption", True)):
            seconds = passes.seconds(packs=side == MEASURED, encrypts=side == MEASURED and encrypts)
            for work, one in zip(("a save", "a hit"), seconds, strict=True):
                comparison.add(f"{work} {how}", side, one / (OBJECTS * OBJECT_BYTES / 1e9))
    return comparison
