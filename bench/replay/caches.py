"""The hits of ideal caches, in blocks. A hit ends at the first missing block, and a cache evicts after each prompt."""

import heapq
from collections import OrderedDict
from collections.abc import Container, Sequence

Prompts = Sequence[Sequence[int]]
"""Block numbers as in `Arrival.blocks`."""


def distinct(prompts: Prompts) -> int:
    """The number of different blocks."""
    return len({block for prompt in prompts for block in prompt})


def possible_hits(prompts: Prompts) -> int:
    """The hits of a cache that never evicts."""
    return sum(map(len, prompts)) - distinct(prompts)


def lru_hits(prompts: Prompts, capacity: int) -> int:
    """Evicts the least recently used prompt first, from its end, as vLLM's own cache does."""
    cache: OrderedDict[int, None] = OrderedDict()
    hits = 0
    for prompt in prompts:
        hits += _leading(prompt, cache)
        for block in reversed(prompt):
            cache[block] = None
            cache.move_to_end(block)
        while len(cache) > capacity:
            cache.popitem(last=False)
    return hits


def perfect_hits(prompts: Prompts, capacity: int) -> int:
    """Knows the future, and evicts the block that is needed last (Belady's rule)."""
    cache: set[int] = set()
    # An outdated entry names a use in the past, so it lies below the entries of all cached blocks and is never taken.
    latest_first: list[tuple[int, int, int]] = []
    hits = 0
    for prompt, uses in zip(prompts, _next_uses(prompts), strict=True):
        hits += _leading(prompt, cache)
        cache.update(prompt)
        for depth, (block, use) in enumerate(zip(prompt, uses, strict=True)):
            heapq.heappush(latest_first, (-use, -depth, block))
        while len(cache) > capacity:
            cache.remove(heapq.heappop(latest_first)[2])
    return hits


def _next_uses(prompts: Prompts) -> list[list[int]]:
    """For each block of each prompt, the number of the next prompt with that block."""
    next_use: dict[int, int] = {}
    uses = []
    for number in reversed(range(len(prompts))):
        uses.append([next_use.get(block, len(prompts)) for block in prompts[number]])
        next_use.update(dict.fromkeys(prompts[number], number))
    return uses[::-1]


def _leading(prompt: Sequence[int], cache: Container[int]) -> int:
    return next((i for i, block in enumerate(prompt) if block not in cache), len(prompt))
