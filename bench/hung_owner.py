"""One of two memory owners hangs under steady traffic with hits: the longest wait, and the hits of the healthy owner.

Two stored prompts of 2,048 tokens arrive each second.
"""

import contextlib
import itertools
import statistics
import time

import torch

from bench import busy
from bench.connectors import new_cluster, on_store
from bench.engine import BenchEngine
from bench.harness import KVLEDGER, RAW, Findings, Options, Row, Samples
from bench.prompts import prompt_of
from kvledger.mooncake.placement import read_segments

HUNG_S = 200
"""This covers Mooncake's timeout of 60 s, and the quarantine of 120 s after it."""
ARRIVALS_PER_S, HIT_TOKENS, PROMPTS_PER_OWNER = 2, 2048, 16
OWNER_BYTES = 2 << 30


def run(options: Options) -> Findings:
    """With the fewest and the most load threads that a rank has by default."""
    torch.set_num_threads(1)
    found = Findings()
    for threads in (2,) if options.quick else (2, 8):
        options.say(f"  {threads} load threads")
        found.measures.extend(row.measure() for row in _hung_owner(threads, 10 if options.quick else HUNG_S))
    return found


def _hung_owner(threads: int, seconds: int) -> list[Samples]:
    """Prompts of the two owners arrive in turn, at a fixed rate. The column `raw` is the wait before the owner hangs."""
    prompts = [prompt_of(number, HIT_TOKENS + 1) for number in range(2 * PROMPTS_PER_OWNER)]
    shape = busy.shape_for(PROMPTS_PER_OWNER, HIT_TOKENS)  # vLLM's own cache has forgotten a prompt when it comes again
    with new_cluster(owners=1, size=OWNER_BYTES) as cluster, on_store(cluster.master_address):
        http = f"127.0.0.1:{cluster.metrics_port}"
        owners = read_segments(http)
        cluster.start_owner()
        owners += set(read_segments(http)) - set(owners)
        for first, owner in enumerate(owners):
            with contextlib.closing(BenchEngine(KVLEDGER, shape, preferred_segment=owner.name)) as writer:
                for prompt in prompts[first::2]:
                    writer.add(prompt)
                    writer.run()
        engine = BenchEngine(KVLEDGER, shape, busy.forward, master_http=http, load_threads=threads)

        def steady(count: int) -> list[busy.Served]:
            begin, stream = time.monotonic(), list(itertools.islice(itertools.cycle(prompts), count))
            return busy.serve(engine, stream, lambda number: time.monotonic() >= begin + number / ARRIVALS_PER_S)

        with contextlib.closing(engine):
            before = steady(len(prompts))
            with cluster.frozen(master=False):
                during = steady(seconds * ARRIVALS_PER_S)
    title = f"one of two owners hangs for {seconds} s, {threads} load threads"
    wait = Samples(Row(f"{title}: longest wait for a first token", "s"))
    loaded = Samples(Row(f"{title}: hits of the healthy owner that were loaded", "%", better="higher"))
    for side, served in ((RAW, before), (KVLEDGER, during)):
        wait.add(side, max(one.wait_s for one in served))
        loaded.add(side, 100 * statistics.mean(one.hit_tokens == HIT_TOKENS for one in served[1::2]))
    return [wait, loaded]
