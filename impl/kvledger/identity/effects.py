"""What a variable or a configuration field of vLLM can do to the KV, and so when the namespace needs it."""

import enum


class Effect(enum.Enum):
    CHANGES = enum.auto()
    """It changes the computation by more than equivalent kernels differ. It counts unless it has its default."""
    QUANTIZED = enum.auto()
    """It chooses kernels that quantize activations or scales in ways of their own. It counts if the weights are quantized."""
    ROUNDING = enum.auto()
    """It chooses among equivalent kernels, or the order of a sum. It counts if the engine promises equal bits."""
    COVERED = enum.auto()
    """Whatever it changes is in another fact of the namespace, or in the names of a request's blocks."""
    NONE = enum.auto()
    """It changes no byte of the KV of given tokens."""
    SECTION = enum.auto()
    """It holds further fields."""
