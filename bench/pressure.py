"""What becomes of blocks when the store is full and evicts: how many are stored, and whether the youngest are there.

The youngest prompts are those that would fill three quarters of the store.
"""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field

import torch
from vllm.v1.request import Request

from bench.connectors import eviction_flags, new_cluster, on_new_store, on_store
from bench.engine import BenchEngine
from bench.harness import KVLEDGER, Curve, Findings, Options, Row, Samples, alternating
from bench.prompts import prompt_of
from bench.stores import counted, installed
from kvledger.cipher import Cipher
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.selftest import MARK
from kvledger_conformance.engine import compat

BLOCK = 16
LAYERS = 8
CELL_FLOATS = 32  # 32 KiB a block
BLOCK_BYTES = BLOCK * LAYERS * CELL_FLOATS * 8
PROMPT_BLOCKS = 128
BURST = 10
FORWARD_S = 0.005
"""What a step computes takes so long."""
KEPT = 0.75
"""Share of the store that the youngest prompts are to fill: what it can keep while it evicts."""
_HASH = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class Scale:
    """How large the store is and how much goes into it."""

    store_bytes: int
    blocks: int

    @property
    def prompts(self) -> int:
        """Prompts that make so many blocks."""
        return self.blocks // PROMPT_BLOCKS

    @property
    def youngest(self) -> int:
        """The youngest prompts that a full store can keep."""
        return int(KEPT * self.store_bytes / BLOCK_BYTES / PROMPT_BLOCKS)


FULL = Scale(32 << 20, 3840)
WAYS = {"in bursts": BURST, "one prompt at a time": 1}
"""How many prompts arrive together."""


@dataclass(slots=True)
class Outcome:
    """One engine's run."""

    seconds: float = 0.0
    stored: float = 0.0
    """Percent of the blocks that were ever stored."""
    hits: list[float] = field(default_factory=list)
    """Percent of the youngest prompts' blocks that are there, after each group of prompts."""


def run(options: Options) -> Findings:
    """Rows for both ways to arrive, and the hit rate over time."""
    torch.set_num_threads(1)
    scale = FULL
    found = Findings()
    for way, together in WAYS.items():
        title = f"{scale.blocks:,} blocks {way}, store of {scale.store_bytes >> 20} MiB"
        stored = Samples(Row(f"{title}: stored", "%", better="higher"))
        hits = Samples(Row(f"{title}: youngest prompts hit", "%", better="higher"))
        seconds = Samples(Row(f"{title}: time", "s"))
        name = f"hits-of-a-full-store-{'bursts' if together > 1 else 'one-at-a-time'}"
        offered = [float(PROMPT_BLOCKS * n) for n in _groups(scale.prompts, together)]
        curve = Curve(name, "blocks offered so far", "youngest prompts' blocks in the store, %", offered)
        for order in alternating(options.repetitions(3, 2)):
            for side in order:
                outcome = fill(side, scale, together)
                options.say(f"  {way}: {side} in {outcome.seconds:.1f} s")
                stored.add(side, outcome.stored)
                hits.add(side, outcome.hits[-1])
                seconds.add(side, outcome.seconds)
                curve.series[side] = outcome.hits
        found.measures.extend([stored.measure(), hits.measure(), seconds.measure()])
        found.curves.append(curve)
    return found


def _groups(prompts: int, together: int) -> list[int]:
    """After how many prompts a group ends."""
    return [min(i + together, prompts) for i in range(0, prompts, together)]


def fill(side: str, scale: Scale, together: int, forward_s: float = FORWARD_S) -> Outcome:
    """All prompts, `together` at a time, through an engine on a store of its own."""
    from mooncake.store import MooncakeDistributedStore

    shape = compat.Shape(
        num_blocks=2 * BURST * PROMPT_BLOCKS,
        block_size=BLOCK,
        max_model_len=(PROMPT_BLOCKS + 1) * BLOCK,
        max_num_seqs=BURST,
        max_num_batched_tokens=8192,
        layers=tuple(f"layer{i}" for i in range(LAYERS)),
        cell_floats=CELL_FLOATS,
        bf16=True,
    )
    stored: set[str] = set()
    outcome = Outcome()
    with (
        _own_store(side, scale.store_bytes) as metrics_port,
        installed(counted(MooncakeDistributedStore, stored)),
        closing(BenchEngine(side, shape, forward=lambda _: time.sleep(forward_s))) as engine,
    ):
        requests: list[Request] = []
        for end in _groups(scale.prompts, together):
            outcome.seconds += _serve(engine, requests, end)
            outcome.hits.append(_present(engine, metrics_port, requests[-scale.youngest :]))
    ours = [key for key in stored if MARK not in key]
    outcome.stored = 100 * len(ours) / scale.blocks
    return outcome


@contextmanager
def _own_store(side: str, size: int) -> Iterator[int]:
    """The memory belongs to another process, and the master evicts as by the side's defaults. Gives its HTTP port."""
    if side == KVLEDGER:
        with on_new_store(size) as store:
            yield store.metrics_port
    else:
        with new_cluster(1, size, eviction_flags(side)) as cluster, on_store(cluster.master_address):
            yield cluster.metrics_port


def _serve(engine: BenchEngine, requests: list[Request], end: int) -> float:
    """Prompts up to number `end` arrive; seconds until the engine is idle again."""
    begin = time.perf_counter()
    prompts = [prompt_of(number, PROMPT_BLOCKS * BLOCK + 1) for number in range(len(requests), end)]
    requests.extend(engine.add(prompt) for prompt in prompts)
    engine.run()
    return time.perf_counter() - begin


def _present(engine: BenchEngine, metrics_port: int, requests: Sequence[Request]) -> float:
    """Percent of the requests' blocks that a lookup would find: the leading ones that are there."""
    there = {found for key in list_keys(metrics_port) for found in _HASH.findall(key)}
    blocks = found = 0
    for request in requests:
        names = _as_stored(engine, [bytes(h) for h in request.block_hashes[:PROMPT_BLOCKS]])
        blocks += len(names)
        found += next((i for i, name in enumerate(names) if name not in there), len(names))
    return 100 * found / blocks


def _as_stored(engine: BenchEngine, hashes: list[bytes]) -> list[str]:
    """The hex digits by which the store knows these blocks. kvledger hides vLLM's hashes."""
    if engine.side != KVLEDGER:
        return [one.hex() for one in hashes]
    keys = engine.connector.scheduler_side.keys
    return [name.rpartition("@")[2] for name in Cipher(keys).names(keys.object_keys(shard=0, names=hashes))]
