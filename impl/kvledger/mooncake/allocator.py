"""How much of the store's memory an object takes."""

STEP_BITS = 3
"""Mooncake's allocator has eight sizes between two powers of two (contract S-21)."""


def allocated_bytes(size: int) -> int:
    """The room that Mooncake gives to an object of this size."""
    step = 1 << max(0, size.bit_length() - 1 - STEP_BITS)
    return size + -size % step
