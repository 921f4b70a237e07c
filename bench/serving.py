"""What a user of real engines sees: the first token with and without a hit, and what storing adds to a prefill.

Three engines with the same tiny model stand side by side: without a connector, with the in-tree one, with kvledger.
Each connector has its default deployment.

The model has random weights, 4 layers, and 8 KiB of KV for each token. An engine's speed differs from start to start,
and each side has only one engine. A ratio from 0.88 to 1.11 for computing therefore shows no difference.
"""

import contextlib
import itertools
import os
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from bench.connectors import by_default
from bench.harness import KVLEDGER, RAW, SIDES, Curve, Findings, Options, Row, Samples, alternating
from bench.llm_process import BLOCK, LlmProcess, started
from bench.prompts import prompt_of
from kvledger.errors import StoreError
from kvledger.mooncake.master_http import list_keys

LENGTHS = (2048, 8192)
QUICK_LENGTHS = (2048,)
RANKS = (1, 2) if len(os.sched_getaffinity(0)) > 2 else (1,)
"""Two ranks that wait for each other leave a store no time on two cores: nothing would be measured but that."""
WARM_UP_TOKENS = 2048
NUM_BLOCKS = 1024
STORED_BOUND_S = 10.0
STORE_TRIES = 3
POLL_S = 0.01

_numbers = itertools.count(1)


@dataclass(slots=True)
class Site:
    """The engines by side, and the HTTP port of each connector's master."""

    ports: dict[str, int]
    engines: dict[str, LlmProcess]
    ranks: int
    keys: Counter[str] = field(default_factory=Counter)
    """By side: keys in the store when it was last at rest."""
    computed: Counter[str] = field(default_factory=Counter)
    """By side: prompts that were in the store and were computed all the same. They count as they are."""

    def settle(self, side: str, blocks: int) -> None:
        """Wait until so many new blocks are stored, and forget them locally.

        Raises:
            TimeoutError: they are not stored in time.
        """
        if side != RAW:
            wanted = self.keys[side] + blocks * self.ranks
            deadline, there = time.monotonic() + STORED_BOUND_S, 0
            while there < wanted:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{side}: {there} of {wanted} keys in the store after {STORED_BOUND_S:g} s")
                time.sleep(POLL_S)
                with contextlib.suppress(StoreError):  # a master that has no CPU just now answers late
                    there = len(list_keys(self.ports[side]))
            self.keys[side] = there
        self.engines[side].forget()


def run(options: Options) -> Findings:
    """Rows and the curve of the first token, for each number of ranks."""
    found = Findings()
    for ranks in RANKS:
        options.say(f"  {ranks} rank(s): engines start")
        with _site(ranks) as site:
            options.say("  engines are up")
            _first_tokens(site, options, found)
            found.notes[f"in the store and computed, TP {ranks}"] = dict(site.computed)
    return found


@contextlib.contextmanager
def _site(ranks: int) -> Iterator[Site]:
    sizes = {"max_model_len": max(LENGTHS) + 2 * BLOCK, "num_gpu_blocks_override": NUM_BLOCKS}
    with contextlib.ExitStack() as stack:
        site = Site({}, {}, ranks)
        for side in (RAW, *SIDES):
            store = stack.enter_context(by_default(side))
            with store.environment():
                site.engines[side] = stack.enter_context(started(side, ranks, store.settings, **sizes))
            site.ports[side] = store.metrics_port
        for side, engine in site.engines.items():  # the first prompts are slower than all later ones
            with engine.awake():
                for _ in range(2):
                    engine.serve([prompt_of(next(_numbers), WARM_UP_TOKENS + 1)], [2])
                    site.settle(side, WARM_UP_TOKENS // BLOCK)
        yield site


def _first_tokens(site: Site, options: Options, found: Findings) -> None:
    lengths = QUICK_LENGTHS if options.quick else LENGTHS
    y_name = "first token of a prompt in the store, ms"
    curve = Curve(f"first-token-tp{site.ranks}", "prompt tokens", y_name, log_y=True)
    for length in lengths:
        title = f"{length:,} tokens, TP {site.ranks}"
        hit = Samples(Row(f"first token of a store hit, {title}", "ms"))
        local = Samples(Row(f"control: first token of a local hit, {title}", "ms"))
        storing = Samples(Row(f"computing and storing {title}, against no connector", "×"))
        for order in alternating(options.repetitions(7, 3)):
            with site.engines[RAW].awake():
                computed = first_token(site.engines[RAW], prompt_of(next(_numbers), length + 1))
                site.settle(RAW, 0)
            hit.add(RAW, computed)
            for side in order:
                with site.engines[side].awake():
                    cold, warm, again = _three_times(site, side, length)
                storing.add(side, cold / computed)
                hit.add(side, warm)
                local.add(side, again)
        found.measures.extend([hit.measure(), local.measure(), storing.measure()])
        hits = hit.medians()
        curve.add(length, {"computed": hits.pop(RAW), **hits, "in the local cache": local.medians()[KVLEDGER]})
    found.curves.append(curve)


def _three_times(site: Site, side: str, length: int) -> tuple[float, float, float]:
    """The first token of one prompt in ms: computed and stored, from the store, from the local cache.

    Raises:
        RuntimeError: the last was not a hit, so that something else would be measured.
    """
    engine = site.engines[side]
    cold, prompt = _stored(site, side, length)
    warm = engine.serve([prompt], [1])
    site.computed[side] += warm.cached_tokens < length
    again = first_token(engine, prompt, hit=length)
    engine.forget()
    return cold, 1e3 * warm.seconds, again


def _stored(site: Site, side: str, length: int) -> tuple[float, list[int]]:
    """The first token of a new prompt in ms, and the prompt, all of whose blocks are in the store afterwards.

    Raises:
        TimeoutError: of several prompts not one was stored as a whole (a connector may drop a store now and then).
    """
    for _ in range(STORE_TRIES):
        prompt = prompt_of(next(_numbers), length + 1)
        cold = first_token(site.engines[side], prompt)
        try:
            site.settle(side, length // BLOCK)
        except TimeoutError:
            site.engines[side].forget()
            site.keys[side] = len(list_keys(site.ports[side]))
        else:
            return cold, prompt
    raise TimeoutError(f"{side}: none of {STORE_TRIES} prompts was stored within {STORED_BOUND_S:g} s")


def first_token(engine: LlmProcess, prompt: list[int], hit: int = 0) -> float:
    """Milliseconds until the first token. Raises RuntimeError unless exactly `hit` tokens were hit."""
    served = engine.serve([prompt], [1])
    if served.cached_tokens != hit:
        raise RuntimeError(f"{served.cached_tokens} of {hit} tokens were hit")
    return 1e3 * served.seconds
