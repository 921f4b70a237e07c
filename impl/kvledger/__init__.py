"""kvledger: a Mooncake store connector for vLLM whose lifecycle is a TLA+ model first."""

from kvledger import _moved

__all__ = ["__version__"]
__version__ = "0.8.0"

_moved.install()
