"""How far ahead of vLLM's evictions an engine writes back. `kvledger plan` uses the same rule.

The *margin* is the part of the local prefix cache that vLLM will evict next. The store shall have these blocks already. They
then exist twice, so a wide margin wastes the store. But a load takes all its blocks at once, and whatever it evicts beyond
the margin is lost. So the margin is as wide as the largest recent load.
"""

import math

LEAST_SHARE, MOST_SHARE = 0.1, 0.5
"""The limits of the margin, as shares of the local prefix cache."""
TURNOVERS = 16
"""A load's size fades by a factor of e while vLLM allocates so many times its cache."""


def faded(load: float, allocated: float, cache: float) -> float:
    """What is left of a load's size after vLLM has allocated so much. All three sizes have the same unit."""
    return load * math.exp(-allocated / (TURNOVERS * cache))


def margin(largest_load: float, cache: float) -> float:
    return min(max(largest_load, LEAST_SHARE * cache), MOST_SHARE * cache)
