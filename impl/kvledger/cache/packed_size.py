"""Estimates the size of packed objects (`worker/memory/packing.py`). Only a stored object shows its real size."""

import math

from kvledger.mooncake.allocator import allocated_bytes

GAIN = 1.45
"""A store holds about so many times as much bf16 KV if that is packed (`./dev bench compression`)."""
SHARE = 0.685
"""What is left of an object before it is padded."""


def packed_bytes(plain_bytes: int) -> int:
    return min(plain_bytes, allocated_bytes(math.ceil(SHARE * plain_bytes)))
