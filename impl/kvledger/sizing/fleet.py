"""The hit rate of engines with their own caches and one store."""

import math
import random
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvledger.sizing.cache import Cache, Load
from kvledger.sizing.format import Facts
from kvledger.sizing.overlaps import find_overlaps
from kvledger.sizing.sample import Request, Sample

USABLE = {"memory": 0.85, "disk": 0.96}
"""The share of a tier that holds whole prompts. The master evicts 3 % when the memory is 86.5 % full."""
COMPRESSION_GAIN = 1.45
"""With `compression`, a store holds so many times as much bf16 KV (`./dev bench compression`)."""
DAY_S = 86_400


class Outcome(NamedTuple):
    hit_rate: float
    """The share of the prompts' tokens that is not computed."""
    written_bytes_per_day: float | None
    """None if the trace has no duration."""
    fills: bool
    """Whether the trace has filled the store."""


class Fleet:
    """`facts_of` takes an engine's name. A request without an engine goes to one of so many `engines` by chance.

    The share `warm_up` of the requests only fills the caches.
    """

    def __init__(
        self, sample: Sample, facts_of: Callable[[str], Facts], engines: int = 1, warm_up: float = 0.0
    ) -> None:
        self._sample = sample
        self._first_counted = min(int(warm_up * len(sample.requests)), len(sample.requests) - 1)
        by_engine: defaultdict[str, list[int]] = defaultdict(list)
        sizes = []
        chance = random.Random(0)
        for number, request in enumerate(sample.requests):
            by_engine[request.engine or str(chance.randrange(engines))].append(number)
            facts = facts_of(request.engine)
            sizes.append((facts.token_bytes, facts.state_bytes))
        self.engines = len(by_engine)
        self._loads = _loads(sample.requests, sizes)
        self._own_hits = [0] * len(sample.requests)
        for engine, numbers in by_engine.items():
            if facts_of(engine).cache_size:
                self._play_own_cache(facts_of(engine), numbers)
        self.own_hit_rate = self._hit_rate(self._own_hits)
        endless = self._play(math.inf)
        self.best_hit_rate = self._hit_rate(endless.hits)
        self.all_bytes = endless.written[-1] / sample.share
        """What a store holds in the end, if it never evicts."""
        self._outcomes = {self.all_bytes: self._outcome(endless)}

    def _play_own_cache(self, facts: Facts, numbers: Sequence[int]) -> None:
        requests = [self._sample.requests[number] for number in numbers]
        loads = _loads(requests, [(facts.cache_per_token, facts.cache_per_state)] * len(requests))
        cache = Cache(loads, facts.cache_size, self._sample.share, supersedes=False).play([0] * len(loads))
        for number, hit in zip(numbers, cache.hits, strict=True):
            self._own_hits[number] = hit

    def outcome(self, tier: str, size: float) -> Outcome:
        """With a "memory" or a "disk" of so many bytes."""
        room = min(USABLE[tier] * size, self.all_bytes)
        if room not in self._outcomes:
            self._outcomes[room] = self._outcome(self._play(room))
        return self._outcomes[room]

    def _play(self, room: float) -> Cache:
        return Cache(self._loads, room, self._sample.share, supersedes=True).play(self._own_hits)

    def _outcome(self, cache: Cache) -> Outcome:
        requests = self._sample.requests
        seconds = (requests[-1].at_ms - requests[self._first_counted].at_ms) / 1000
        written = (cache.written[-1] - cache.written[self._first_counted]) / self._sample.share
        return Outcome(self._hit_rate(cache.hits), written * DAY_S / seconds if seconds else None, cache.has_evicted)

    def _hit_rate(self, hits: Sequence[int]) -> float:
        requests, hits = self._sample.requests[self._first_counted :], hits[self._first_counted :]
        hit_tokens = sum(hit * request.block_tokens for request, hit in zip(requests, hits, strict=True))
        return hit_tokens / max(1, sum(request.tokens for request in requests))


def _loads(requests: Sequence[Request], sizes: Sequence[tuple[float, float]]) -> list[Load]:
    """`sizes` has the size of a token and of a state, for each request."""
    return [
        Load(overlap, one.tokens // one.block_tokens, one.blocks, token * one.block_tokens, state, one.common)
        for one, overlap, (token, state) in zip(requests, find_overlaps(requests), sizes, strict=True)
    ]
