"""A busy engine with hits: requests per second and the time to the first token, against in-tree and against no connector.

Sixteen clients send 96 prompts, of which 72 are stored. Each has 1,024 tokens, in blocks of 256 KiB. The model is
simulated: a step sleeps 10 ms, plus 0.1 ms for each token. The slow store takes four times as long as computing, which
kvledger learns in the first round. The benchmark also times the comparison of two ranks with replicated KV.
"""

import contextlib
import itertools
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from vllm.v1.request import Request

from bench import transfer
from bench.connectors import Deployment, by_default, remote
from bench.copies import timing_the_check
from bench.engine import BOUND_S, BenchEngine
from bench.harness import IN_TREE, KVLEDGER, RAW, SIDES, Findings, Options, Row, Samples, alternating
from bench.prompts import prompt_of
from bench.stores import installed
from kvledger.mooncake.host.installed import import_store
from kvledger_conformance.engine import compat

CLIENTS, REQUESTS, TOKENS = 16, 96, 1024
NEW_EVERY = 4
"""Each fourth prompt is new. The store has the others."""
BLOCK_BYTES = transfer.BLOCK_BYTES[1]
STEP_S, TOKEN_S = 0.010, 0.0001
SLOW_LOAD_S = 0.4
"""The simulated slow link needs so long for a prompt: four times as long as computing it."""
PROMPT_BYTES = TOKENS // transfer.BLOCK * BLOCK_BYTES
ROUND_FIGURES = (
    "requests/s",
    "first token, median, ms",
    "first token, 99th percentile, ms",
    "stored tokens that were loaded, %",
)
"""The figures of `Site.round`."""

_numbers = itertools.count()


@dataclass(frozen=True, slots=True)
class Served:
    """One request. `wait_s` is the time to its first token."""

    wait_s: float
    hit_tokens: int


def forward(tokens: int) -> None:
    time.sleep(STEP_S + tokens * TOKEN_S)


def shape_for(prompts: int, tokens: int, depth: int = 1) -> compat.Shape:
    """An engine whose cache holds so many prompts."""
    blocks = tokens // transfer.BLOCK + 2
    return transfer.shape_of(
        BLOCK_BYTES,
        num_blocks=prompts * blocks + 1,
        max_model_len=blocks * transfer.BLOCK,
        max_num_seqs=CLIENTS,
        max_num_batched_tokens=8192,
        depth=depth,
    )


def serve(engine: BenchEngine, prompts: Sequence[list[int]], may_arrive: Callable[[int], bool]) -> list[Served]:
    """Serve the prompts in their order. `may_arrive` takes the number of the next prompt. Raises TimeoutError."""
    waiting: dict[int, tuple[Request, float]] = {}
    served: dict[int, Served] = {}
    progress = time.perf_counter()
    while len(served) < len(prompts) or engine.scheduler.get_num_unfinished_requests():
        while (number := len(served) + len(waiting)) < len(prompts) and may_arrive(number):
            waiting[number] = engine.add(prompts[number], max_tokens=4 + number % 9), time.perf_counter()
        engine.step()
        now = time.perf_counter()
        for number, (request, arrived) in list(waiting.items()):
            if request.num_output_tokens:
                served[number], progress = Served(now - arrived, engine.hit_tokens[request.request_id]), now
                del waiting[number]
        if now > progress + BOUND_S:
            raise TimeoutError(f"{engine.side}: no first token for {BOUND_S:g} s")
    return [served[number] for number in range(len(prompts))]


class Site:
    """An engine whose store has most prompts of each round."""

    def __init__(self, engine: BenchEngine, requests: int) -> None:
        self._engine = engine
        self._stored = {n: prompt_of(next(_numbers), TOKENS + 1) for n in range(requests) if n % NEW_EVERY}
        self._requests = requests
        if engine.side != RAW:
            self._serve([*self._stored.values()])

    def _serve(self, prompts: list[list[int]]) -> tuple[list[Served], float]:
        engine, begin = self._engine, time.perf_counter()
        served = serve(engine, prompts, lambda _: engine.scheduler.get_num_unfinished_requests() < CLIENTS)
        seconds = time.perf_counter() - begin
        engine.run()
        engine.forget()
        return served, seconds

    def round(self) -> tuple[float, float, float, float]:
        """Requests per second, median and 99th percentile of the first token in ms, and % of the stored tokens loaded."""
        prompts = [self._stored.get(n) or prompt_of(next(_numbers), TOKENS + 1) for n in range(self._requests)]
        served, seconds = self._serve(prompts)
        waits = statistics.quantiles((1000 * one.wait_s for one in served), n=100, method="inclusive")
        loaded = sum(one.hit_tokens for one in served) / (len(self._stored) * TOKENS)
        return len(served) / seconds, waits[49], waits[98], 100 * loaded


def run(options: Options) -> Findings:
    """The column `raw` is an engine without a connector."""
    torch.set_num_threads(1)
    found, requests = Findings(), 24 if options.quick else REQUESTS
    for title, depth in (("busy engine", 1), ("busy engine, asynchronous scheduling", 2)):
        options.say(f"  {title}")
        rows = _rows(title)
        with _sites(by_default, depth, requests) as sites:
            _add(rows, RAW, sites[RAW])
            for order in alternating(options.repetitions(3, 1)):
                for side in order:
                    _add(rows, side, sites[side])
        found.measures.extend(row.measure() for row in rows)
    options.say("  two ranks that are copies")
    found.measures.extend(row.measure() for row in _check_of_copies(requests, options.repetitions(3, 1)))
    options.say("  a store that is slower than computing")
    with _slow_link(), _sites(remote, 1, requests) as sites:
        first, later = _rows("slow store, first round"), _rows("slow store, later rounds")
        for side in (RAW, IN_TREE):
            for samples, figure in zip(zip(first, later, strict=True), sites[side].round(), strict=True):
                for row in samples:
                    row.add(side, figure)
        for rows in (first, *[later] * options.repetitions(2, 1)):
            _add(rows, KVLEDGER, sites[KVLEDGER])
    found.measures.extend(row.measure() for row in (*first, *later))
    return found


def _check_of_copies(requests: int, repetitions: int) -> list[Samples]:
    """A stopwatch measures the check, because two rounds differ by far more than it costs. Each repetition has a new engine."""
    milliseconds = Samples(Row("busy engine, two ranks that are copies: time to compare them", "ms"))
    share = Samples(Row("busy engine, two ranks that are copies: the same, of the first two rounds", "%"))
    for _ in range(repetitions):
        with by_default(KVLEDGER) as deployment, deployment.environment():
            one_head_on_two_ranks = replace(shape_for(2 * CLIENTS, TOKENS), ranks=2, heads=1)
            engine = BenchEngine(KVLEDGER, one_head_on_two_ranks, forward, **deployment.settings)
            with contextlib.closing(engine), timing_the_check() as stopwatch:
                begin = time.perf_counter()
                *_, loaded = Site(engine, requests).round()
                seconds = time.perf_counter() - begin
        if not loaded:
            raise RuntimeError("the engine with two ranks loaded nothing, so its ranks have not passed the check")
        milliseconds.add(KVLEDGER, 1000 * stopwatch.seconds)
        share.add(KVLEDGER, 100 * stopwatch.seconds / seconds)
    return [milliseconds, share]


def _rows(title: str) -> list[Samples]:
    return [
        Samples(Row(f"{title}: requests", "1/s", better="higher")),
        Samples(Row(f"{title}: first token, median", "ms")),
        Samples(Row(f"{title}: first token, 99th percentile", "ms")),
        Samples(Row(f"{title}: stored tokens that were loaded", "%", better="higher")),
    ]


def _add(rows: list[Samples], side: str, site: Site) -> None:
    for samples, figure in zip(rows, site.round(), strict=True):
        samples.add(side, figure)


@contextlib.contextmanager
def _sites(
    deploy: Callable[[str], contextlib.AbstractContextManager[Deployment]], depth: int, requests: int
) -> Iterator[dict[str, Site]]:
    shape = shape_for(2 * CLIENTS, TOKENS, depth)
    with contextlib.ExitStack() as stack:
        sites = {}
        for side in SIDES:
            deployment = stack.enter_context(deploy(side))
            with deployment.environment():
                engine = BenchEngine(side, shape, forward, **deployment.settings)
                sites[side] = Site(stack.enter_context(contextlib.closing(engine)), requests)
        yield sites | {RAW: Site(BenchEngine(RAW, shape, forward), requests)}


def _slow_link() -> contextlib.AbstractContextManager[Any]:
    """Clients that are made inside the block share a simulated link, on which each get waits for its bytes."""
    real, link = import_store().MooncakeDistributedStore, threading.Lock()

    def slowed(name: str) -> Callable[..., Any]:
        def get(self: Any, keys: list[str], *arguments: Any) -> Any:
            with link:
                time.sleep(len(keys) * BLOCK_BYTES / PROMPT_BYTES * SLOW_LOAD_S)
            return getattr(real, name)(self, keys, *arguments)

        return get

    return installed(type("SlowStore", (real,), {name: slowed(name) for name in dir(real) if "get_into" in name}))
