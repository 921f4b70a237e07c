"""How fast hits and saves are, and what CPU time they cost: each connector in its default deployment, and on a remote store.

Each round moves 256 MiB in blocks of 32 layers, and the CPU time is that of all processes together. A new store has run
for 5 s, and the first write to each page of its memory is slow. All other saves go into memory that was written before.

The remote store is another process on loopback TCP. Its TCP queue is made longer, because long loads of the in-tree
connector would otherwise fail. In the rows without encryption, kvledger has `store_secret: off`, and still packs.
"""

import contextlib
import ctypes
import itertools
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

import torch

from bench.connectors import Deployment, by_default, remote
from bench.engine import SCHEDULER_CLOCK, BenchEngine
from bench.harness import KVLEDGER, RAW, SIDES, Findings, Options, Row, Samples, alternating
from bench.prompts import prompt_of
from harness.audit import store_client
from kvledger_conformance.engine import compat

BLOCK, LAYERS, HEADS = 16, 32, 8
BLOCK_BYTES = (2 << 20, 256 << 10)
"""Llama 3.1 8B on one rank. A block of 256 KiB is one head of that model, as a rank of eight has it."""
ROUND_BYTES = 256 << 20
"""A prompt of 2,048 tokens for that model."""
COMPUTED_BYTES_PER_S = 400e6
"""What the scheduler is told about the missing model: 3,000 tokens/s for that model on one rank."""
MANY = 16
START_S = 5.0
"""From the start of a store to its first save. A real engine needs longer to start."""
CASES = {
    "defaults": (by_default, BLOCK_BYTES, {}),
    "defaults without encryption": (by_default, BLOCK_BYTES[:1], {"store_secret": "off"}),
    "remote store": (remote, BLOCK_BYTES, {}),
    "remote store without encryption": (remote, BLOCK_BYTES[:1], {"store_secret": "off"}),
}
"""Each case's deployment, its sizes of blocks, and kvledger's settings."""
LONG, SHORT = "one long hit", f"{MANY} hits at once"
HITS = {LONG: 1, SHORT: MANY}
"""Each kind of hit, and its number of prompts."""
NEW, USED = "one long save into a new store", "one long save into a used store"
USED_SHORT = f"{MANY} saves at once into a used store"

_numbers = itertools.count()


@dataclass(slots=True)
class Site:
    """One connector's engine and store."""

    engine: BenchEngine
    deployment: Deployment
    blocks: int
    held_s: float = 0.0
    """From the arrival of the last prompts until all their blocks were free."""

    def prompts(self, count: int) -> list[list[int]]:
        """New prompts that have `ROUND_BYTES` of KV together."""
        return [prompt_of(next(_numbers), self.blocks // count * BLOCK + 1) for _ in range(count)]

    def serve(self, prompts: list[list[int]], *, hit: bool) -> tuple[float, float]:
        """GB/s, and CPU seconds per GB. Raises RuntimeError if other tokens hit than were meant to."""
        shares: list[float] = []
        self.engine.forget()
        begin = time.perf_counter()
        figures = timed(lambda: shares.append(self.hit_share(prompts)), self.deployment.pids)
        self.held_s = self.engine.released_at - begin
        if shares != [hit]:
            raise RuntimeError(f"{self.engine.side} loaded {shares[0]:.1%} of the tokens, and not {hit:.0%}")
        return figures

    def hit_share(self, prompts: list[list[int]]) -> float:
        """Serve the prompts. Returns the share of their blocks that came from the store."""
        requests = [self.engine.add(prompt) for prompt in prompts]
        self.engine.run()
        return sum(self.engine.hit_tokens[request.request_id] for request in requests) / (self.blocks * BLOCK)

    def empty_store(self) -> None:
        with contextlib.closing(store_client(self.deployment.master_address)) as client:
            client.remove_all(True)


def run(options: Options) -> Findings:
    """For each deployment, block size and kind of work: a row of speed, and a row of CPU time."""
    torch.set_num_threads(1)
    found = Findings()
    runs = [(name, size) for name, (_, sizes, _) in CASES.items() for size in sizes[: 1 if options.quick else None]]
    for name, block_bytes in runs:
        deploy, _, settings = CASES[name]
        title = f"{name}, blocks of {block_bytes >> 10:,} KiB"
        options.say(f"  {title}")
        rows = {
            work: (
                Samples(Row(f"{title}: {work}", "GB/s", better="higher")),
                Samples(Row(f"{title}: {work}", "CPU s/GB")),
            )
            for work in (LONG, SHORT, NEW, USED, USED_SHORT)
        }
        held = Samples(Row(f"{title}: {USED} holds its blocks", "ms"))
        with contextlib.ExitStack() as stack:
            sites = {
                side: start(stack, side, deploy, block_bytes, **settings if side == KVLEDGER else {}) for side in SIDES
            }
            time.sleep(0 if options.quick else START_S)
            for work, side, figures in measure(sites, options.repetitions(9 if deploy is by_default else 5, 1)):
                for samples, figure in zip(rows[work], figures, strict=True):
                    samples.add(side, figure)
                if work == USED and side != RAW:
                    held.add(side, 1000 * sites[side].held_s)
        found.measures.extend(samples.measure() for pair in (*rows.values(), [held]) for samples in pair)
    return found


def start(
    stack: contextlib.ExitStack,
    side: str,
    deploy: Callable[[str], contextlib.AbstractContextManager[Deployment]],
    block_bytes: int,
    **settings: Any,
) -> Site:
    """An engine and a new store, which end with the stack."""
    blocks = ROUND_BYTES // block_bytes
    shape = shape_of(
        block_bytes,
        num_blocks=2 * (blocks + MANY) + 8,
        max_model_len=(blocks + 1) * BLOCK,
        max_num_seqs=MANY,
        max_num_batched_tokens=2 * blocks * BLOCK,
    )

    def forward(tokens: int) -> None:
        SCHEDULER_CLOCK.skipped_s += tokens / BLOCK * block_bytes / COMPUTED_BYTES_PER_S

    deployment = stack.enter_context(deploy(side))
    with deployment.environment():
        engine = BenchEngine(side, shape, forward, **deployment.settings, **settings)
        stack.enter_context(contextlib.closing(engine))
        engine.add(
            prompt_of(next(_numbers), BLOCK + 1)
        )  # in-tree's first lookup hangs once its socket's folder is gone
        engine.run()
    return Site(engine, deployment, blocks)


def start_on(
    stack: contextlib.ExitStack, store: contextlib.AbstractContextManager[Deployment], block_bytes: int, **settings: Any
) -> Site:
    """The same for kvledger on this store."""
    return start(stack, KVLEDGER, lambda _: store, block_bytes, **settings)


def shape_of(block_bytes: int, **sizes: int) -> compat.Shape:
    """An engine whose blocks have so many bytes, in 32 layers."""
    heads = max(1, HEADS * block_bytes // BLOCK_BYTES[0])
    floats = block_bytes // (LAYERS * heads * BLOCK * 2 * torch.float32.itemsize)
    shape = compat.Shape(
        block_size=BLOCK, layers=tuple(f"layer{i}" for i in range(LAYERS)), heads=heads, cell_floats=floats, bf16=True
    )
    return replace(shape, **cast("Any", sizes))


def measure(sites: dict[str, Site], repetitions: int) -> Iterable[tuple[str, str, tuple[float, float]]]:
    """Yields work, side and figures. Each hit reads its objects for the first time, as after a restart."""
    copy = _plain_copy()
    for works, count in (((NEW, LONG), 1), ((USED_SHORT, SHORT), MANY), ((USED,), 1)):
        for order in alternating(repetitions):
            prompts = {side: sites[side].prompts(count) for side in order}
            for work in works:
                for side in order:
                    yield work, side, sites[side].serve(prompts[side], hit=work in (LONG, SHORT))
                yield work, RAW, timed(copy, ())
        for site in sites.values():
            site.empty_store()  # the next saves get the same memory again


def _plain_copy() -> Callable[[], object]:
    source, target = torch.ones(2, ROUND_BYTES, dtype=torch.uint8)
    return lambda: ctypes.memmove(target.data_ptr(), source.data_ptr(), ROUND_BYTES)


def timed(work: Callable[[], object], pids: Sequence[int]) -> tuple[float, float]:
    """GB/s of work that moves `ROUND_BYTES`, and CPU seconds per GB of this process and the others together."""
    cpu, begin = cpu_seconds(pids), time.perf_counter()
    work()
    seconds, gigabytes = time.perf_counter() - begin, ROUND_BYTES / 1e9
    return gigabytes / seconds, (cpu_seconds(pids) - cpu) / gigabytes


def cpu_seconds(pids: Iterable[int]) -> float:
    """The CPU time that this process and the others have used since they began."""
    clocks = [time.CLOCK_PROCESS_CPUTIME_ID, *(~pid << 3 | 2 for pid in pids)]  # as clock_getcpuclockid numbers them
    return sum(map(time.clock_gettime, clocks))
