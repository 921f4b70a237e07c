"""The hit rate of engines with their local prefix caches and one store."""

import functools
import math
from array import array
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvledger.analysis.sizing.cache import Cache, Loads
from kvledger.analysis.sizing.overlaps import Overlaps, find_overlaps
from kvledger.analysis.sizing.period import Period, Rate
from kvledger.analysis.sizing.traffic import Traffic
from kvledger.analysis.sizing.write_back import Engines, WriteBackStore
from kvledger.scheduler.request_log.format import Facts

USABLE = {"memory": 0.85, "disk": 0.96}
"""The share of a tier that holds whole prompts. The master evicts 3 % when the memory is 86.5 % full."""
DAY_S = 86_400

Play = Callable[[Cache | WriteBackStore], None]


def play_in_python(cache: Cache | WriteBackStore) -> None:
    cache.play()


class Outcome(NamedTuple):
    """The rates are None if the trace has no duration."""

    hit_rate: float
    """The share of the prompts' tokens that is not computed."""
    written_bytes_per_day: float | None
    fills: bool
    """Whether the trace has filled the store."""
    saved_tokens_per_s: float | None
    """Beyond the hits of the engines' local prefix caches."""
    memory_reads: Rate
    disk_reads: Rate


class Fleet:
    """`targets` names the engine of each request. `facts_of` takes such a name, or "" for the store.

    The requests before the `period` only fill the caches. `advance` hears which share of the engines' caches is calculated.
    """

    def __init__(
        self,
        traffic: Traffic,
        targets: Sequence[str],
        facts_of: Callable[[str], Facts],
        period: Period,
        play: Play = play_in_python,
        advance: Callable[[float], None] = lambda _: None,
    ) -> None:
        self._period = period
        self.engines = len(set(targets))
        self.tokens = sum(traffic.tokens[period.first :])
        self._traffic = traffic
        self._play = play
        self._advance = advance
        self._own_hits = array("q", [0]) * traffic.count
        self._own_hit_tokens = 0
        self._caches = Engines(traffic.count)
        self._play_prefix_caches(targets, facts_of)
        self.own_hit_rate = self._own_hit_tokens / max(1, self.tokens)

        facts = [facts_of(engine) for engine in traffic.engines]
        token_sizes = array("d", [one.token_bytes for one in facts])
        state_sizes = array("d", [one.state_bytes for one in facts])
        self._loads = Loads(traffic.overlaps, token_sizes, state_sizes)
        self.can_write_back = any(self._caches.cache_tokens) and not any(state_sizes)
        """Models with states or windows, and engines without a cache, write through under either policy."""
        unlimited = self._store(math.inf)
        self.all_bytes = unlimited.written[-1]
        """What a store holds in the end, if it never evicts."""
        self.unlimited = self._outcome("memory", unlimited, fills=False)
        self._memory_room = USABLE["memory"] * facts_of("").memory_bytes
        self._outcomes: dict[tuple[str, float, bool], Outcome] = {}

    def outcome(self, tier: str, size: float, *, write_back: bool = False) -> Outcome:
        """With a "memory" or a "disk" of so many bytes. A disk reads only what the store's present memory lacks."""
        room = USABLE[tier] * size
        fills = room < self.all_bytes
        if not fills:
            room = math.inf
        write_back = write_back and self.can_write_back
        key = tier, room, write_back
        if key not in self._outcomes:
            has_memory_above = tier == "disk" and self._memory_room > 0
            store: Cache | WriteBackStore
            if write_back:
                store = self._write_back_store(room, self._write_back_memory_hits if has_memory_above else None)
                fills = room < store.written[-1]
            else:
                store = self._store(room, self._memory if has_memory_above else None)
            self._outcomes[key] = self._outcome(tier, store, fills=fills)
        return self._outcomes[key]

    @functools.cached_property
    def _memory(self) -> Cache:
        return self._store(self._memory_room)

    @functools.cached_property
    def _write_back_memory_hits(self) -> "array[int]":
        return self._write_back_store(self._memory_room).hits

    def _play_prefix_caches(self, targets: Sequence[str], facts_of: Callable[[str], Facts]) -> None:
        by_engine: defaultdict[str, list[int]] = defaultdict(list)
        for number, engine in enumerate(targets):
            by_engine[engine].append(number)
        done = 0
        for engine, numbers in by_engine.items():
            if facts_of(engine).cache_size:
                self._play_prefix_cache(facts_of(engine), numbers, self._overlaps_among(numbers, done))
            done += len(numbers)

    def _overlaps_among(self, numbers: Sequence[int], done_before: int) -> Overlaps:
        traffic = self._traffic
        if len(numbers) == traffic.count:
            return traffic.overlaps
        return find_overlaps(
            len(numbers),
            lambda index: traffic.request_at(numbers[index]),
            lambda done: self._advance((done_before + done) / traffic.count),
        )

    def _play_prefix_cache(self, facts: Facts, numbers: Sequence[int], overlaps: Overlaps) -> None:
        token_sizes = array("d", [facts.cache_per_token]) * len(numbers)
        state_sizes = array("d", [facts.cache_per_state]) * len(numbers)
        cache = Cache(Loads(overlaps, token_sizes, state_sizes), facts.cache_size)
        self._play(cache)
        if facts.cache_per_token and not facts.cache_per_state:
            self._caches.add(facts.cache_size / facts.cache_per_token, numbers, overlaps)
        for number, hit, block_tokens in zip(numbers, cache.hits, overlaps.block_tokens, strict=True):
            self._own_hits[number] = hit
            if number >= self._period.first:
                self._own_hit_tokens += hit * block_tokens

    def _store(self, room: float, above: Cache | None = None) -> Cache:
        store = Cache(self._loads, room, self._own_hits, above)
        self._play(store)
        return store

    def _write_back_store(self, room: float, hits_above: "array[int] | None" = None) -> WriteBackStore:
        store = WriteBackStore(self._loads, room, self._own_hits, self._caches, self._traffic.paths, hits_above)
        self._play(store)
        return store

    def _outcome(self, tier: str, store: Cache | WriteBackStore, *, fills: bool) -> Outcome:
        period = self._period
        hit_tokens = period.total(store.hit_tokens)
        nothing = period.per_second(0)
        return Outcome(
            hit_rate=hit_tokens / max(1, self.tokens),
            written_bytes_per_day=period.per_second(DAY_S * period.total(store.written)),
            fills=fills,
            saved_tokens_per_s=period.per_second(hit_tokens - self._own_hit_tokens),
            memory_reads=period.rate(store.read_above if tier == "disk" else store.read),
            disk_reads=period.rate(store.read) if tier == "disk" else Rate(nothing, nothing),
        )
