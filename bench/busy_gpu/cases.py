"""What `./dev bench busy_gpu` measures: its cases, its sides and its requests."""

import itertools
import random
from dataclasses import dataclass, replace
from typing import NamedTuple

from bench.harness import IN_TREE, KVLEDGER, OFFLOADING
from bench.node.models import Model
from bench.sides import BASELINE, LIMITED, NO_READS, OWN_CACHE, WRITE_BACK

FAILED = "failed"
"""A file with this name tells all trials to end."""

NEW = "new prompts"
FROM_MEMORY = "hits from memory"
FROM_DISK = "hits from the disk"
BLOCK = 512
HIT_TOKENS = 32768
QUESTION_TOKENS = 1024
"""A hit has so many new tokens behind its stored tokens."""
NEW_TOKENS = (32768, 16384, 8192, 4096)
ANSWER_TOKENS = 64

DENSE = Model("Llama 3.1 70B", layers=2, cell_bytes=40 * 512)
"""A layer stands for 40 layers."""
HYBRID = replace(DENSE, title="the same KV, and a recurrent state of 160 MiB", layers=4, state=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    title: str
    model: Model = DENSE
    ranks: int = 1
    disk: bool = False
    requests: int = 80
    requests_per_s: float = 2.0
    cached: int = 80
    """The KV cache has room for so many prompts, each with the tokens of one more step."""
    most_loads: int = 8
    """The value of vLLM's flag for the side `LIMITED`."""
    sides: tuple[str, ...] = (KVLEDGER, LIMITED, BASELINE, IN_TREE, OFFLOADING, OWN_CACHE)


_DISK = Case(
    title="a busy disk",
    disk=True,
    requests=64,
    requests_per_s=1.6,
    cached=8,
    most_loads=4,
    sides=(KVLEDGER, LIMITED, BASELINE, NO_READS),
)
CASES = {
    "memory": Case(title="hits from memory"),
    "state": Case(title="recurrent state", model=HYBRID),
    "ranks": Case(title="two ranks", ranks=2),
    "evictions": Case(title="a cache that evicts", cached=20, sides=(KVLEDGER, WRITE_BACK)),
    "full_cache": Case(title="a cache that is often full", cached=8, sides=(KVLEDGER, WRITE_BACK)),
    "disk": _DISK,
    "disk_state_ranks": replace(
        _DISK, title="a busy disk, recurrent state, two ranks", model=HYBRID, ranks=2, sides=(KVLEDGER, BASELINE)
    ),
}


class Arrival(NamedTuple):
    at_s: float
    kind: str
    tokens: int


def arrivals(case: Case, seed: int, *, quick: bool) -> list[Arrival]:
    """A quarter of the prompts is new. With a disk, half of the hits lie only there."""
    mix = 2 * [NEW] + 3 * [FROM_DISK if case.disk else FROM_MEMORY] + 3 * [FROM_MEMORY]
    kinds = mix if quick else mix * (case.requests // len(mix))
    chance = random.Random(seed)
    chance.shuffle(kinds)
    times = sorted(chance.uniform(0, len(kinds) / case.requests_per_s) for _ in kinds)
    lengths = itertools.cycle(NEW_TOKENS)
    return [
        Arrival(at_s, kind, next(lengths) if kind == NEW else HIT_TOKENS)
        for at_s, kind in zip(times, kinds, strict=True)
    ]
