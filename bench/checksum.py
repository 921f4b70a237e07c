"""What checksums cost: kvledger with its defaults, in turn with kvledger with `integrity: off`."""

import contextlib
import itertools
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from unittest import mock

import torch

from bench import serving, transfer
from bench.connectors import on_new_store
from bench.engine import BenchEngine
from bench.harness import IN_TREE, KVLEDGER, Findings, Measure, Options, Row, Samples, alternating
from bench.llm_process import BLOCK, MODEL, started
from bench.prompts import prompt_of
from demo.audit import store_client
from kvledger.worker.checksum import KeyedChecksum

ON, OFF = KVLEDGER, IN_TREE
"""The harness compares with the in-tree side. Here kvledger without checksums takes that place."""
INTEGRITY = {ON: "on", OFF: "off"}
WANTED = "ratio ≥ 0.97"
CASES = (("staged", 1), ("staged", 8), ("direct", 8))
"""Transfer mode and KV heads. Each head has its own sum."""
METHODS = {"put": "write", "get": "wrong"}
PROMPT_BLOCKS = transfer.SEGMENTS_PER_PROMPT // transfer.JUDGED
GIGABYTES = transfer.BLOCKS * transfer.OBJECT_BYTES / 1e9
REPETITIONS_OF_A_PAIR = 4
HIT_TOKENS = 2048
STORE_BYTES = 512 << 20

_numbers = itertools.count(1)
"""No prompt goes to both sides: an engine with checksums would hit the objects of an engine without checksums."""


def run(options: Options) -> Findings:
    """Rows for puts, gets and the first token of a hit, each followed by the CPU time in the checksum."""
    torch.set_num_threads(1)
    found = Findings()
    with on_new_store(STORE_BYTES) as store, contextlib.closing(store_client(store.master_address, 1 << 20)) as client:
        for mode, heads in CASES:
            options.say(f"  {mode}, {heads} head(s)")
            found.measures.extend(transfers(client, mode, heads, options.repetitions(4, 1)))
    options.say("  engines start")
    found.measures.extend([_first_token(options.repetitions(60)), _check_of_a_hit(options.repetitions(20))])
    return found


def transfers(client: Any, mode: str, heads: int, pairs: int) -> list[Measure]:
    """Goodput of puts and gets, and the CPU time that the same transfers spent in the checksum."""
    title = f"{mode}, 1 MiB objects of {heads} head(s)"
    rates = {op: Samples(Row(f"{op} with checksums, {title}", "GB/s", "higher", WANTED)) for op in METHODS}
    costs = {op: Samples(Row(f"CPU in the checksum of a {op}, {title}", "ms/GB")) for op in METHODS}
    shape = transfer.shape_of(transfer.JUDGED, PROMPT_BLOCKS)
    shape = replace(shape, heads=heads, cell_floats=shape.cell_floats // heads)
    # Two equal engines can differ by 15 % for their whole life, so one pair of engines is not enough.
    for starts in alternating(pairs):
        with contextlib.ExitStack() as stack:
            engines = {}
            for side in starts:
                engines[side] = BenchEngine(KVLEDGER, shape, transfer_mode=mode, integrity=INTEGRITY[side])
                stack.callback(engines[side].close)
                _once(client, engines[side])  # only warms up
            for side in itertools.chain(*alternating(REPETITIONS_OF_A_PAIR)):
                for operation, (rate, cost) in _once(client, engines[side]).items():
                    rates[operation].add(side, rate)
                    costs[operation].add(side, cost)
    return [m for op in METHODS for m in (_measure(rates[op]), replace(_measure(costs[op]), ratio=None, spread=None))]


def _once(client: Any, engine: BenchEngine) -> dict[str, tuple[float, float]]:
    """For puts and for gets: GB/s, and ms of CPU in the checksum per GB."""
    with _profiled(METHODS["put"]) as writing, _profiled(METHODS["get"]) as checking:
        put, get = transfer.put_and_get(engine, next(_numbers), PROMPT_BLOCKS)
    client.remove_all(True)
    return {"put": (put, 1e3 * sum(writing) / GIGABYTES), "get": (get, 1e3 * sum(checking) / GIGABYTES)}


@contextlib.contextmanager
def _profiled(method: str) -> Iterator[list[float]]:
    """The CPU seconds of each call of a method of the checksum, in any thread."""
    real, seconds = getattr(KeyedChecksum, method), []

    def timed(*arguments: Any) -> Any:
        begin = time.thread_time()
        result = real(*arguments)
        seconds.append(time.thread_time() - begin)
        return result

    with mock.patch.object(KeyedChecksum, method, timed):
        yield seconds


def _first_token(repetitions: int) -> Measure:
    hits = Samples(Row(f"first token of a store hit with checksums, {HIT_TOKENS:,} tokens", "ms", wanted=WANTED))
    sizes = {"max_model_len": HIT_TOKENS + 2 * BLOCK, "num_gpu_blocks_override": serving.NUM_BLOCKS}
    prompts = {side: prompt_of(next(_numbers), HIT_TOKENS + 1) for side in INTEGRITY}
    with on_new_store(STORE_BYTES) as store, contextlib.ExitStack() as stack:
        site = serving.Site(store, {}, ranks=1)
        for side, integrity in INTEGRITY.items():
            settings = {"integrity": integrity, "decline_slow_loads": False}
            engine = site.engines[side] = stack.enter_context(started(KVLEDGER, 1, settings, **sizes))
            with engine.awake():
                engine.serve([prompts[side]], [1])
                site.settle(side, HIT_TOKENS // BLOCK)
        for number, order in enumerate(alternating(repetitions + 1)):
            for side in order:
                with site.engines[side].awake():
                    site.engines[side].forget()
                    took = serving.first_token(site.engines[side], prompts[side], hit=HIT_TOKENS)
                if number:
                    hits.add(side, took)
    return _measure(hits)


def _check_of_a_hit(repetitions: int) -> Measure:
    """The engines run in other processes, so this process checks as many objects of the same size."""
    cost = Samples(Row(f"CPU in the checksum of {HIT_TOKENS:,} tokens, outside the engine", "ms"))
    checksum = KeyedChecksum(range(MODEL["num_key_value_heads"]))
    block_bytes = BLOCK * MODEL["num_hidden_layers"] * MODEL["hidden_size"] * transfer.FLOAT_PAIR_BYTES
    keys = [f"{block:0128}" for block in range(HIT_TOKENS // BLOCK)]
    rows = torch.ones(len(keys), block_bytes + checksum.trailer_bytes, dtype=torch.uint8)
    for _ in range(repetitions):
        with _profiled(METHODS["get"]) as seconds:
            checksum.wrong(rows, keys)
        cost.add(ON, 1e3 * sum(seconds))
    return cost.measure()


def _measure(samples: Samples) -> Measure:
    """The figure without checksums goes into the column `raw`."""
    measure = samples.measure()
    return replace(measure, in_tree=None, raw=measure.in_tree)
