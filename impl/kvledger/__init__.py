"""kvledger: a Mooncake store connector for vLLM, whose rules are specified in TLA+.

vLLM loads `connector.py`, which has a `scheduler/` side that plans saves and loads, and a `worker/` side that moves the bytes.
Both follow the rules of `protocol/`. Only these entry points, and what both sides share, lie at the top level: keys, messages,
errors, the interface of a tier and the rules of eviction. `cli/` and `analysis/` are the operator's tools, which no engine
imports. Each folder's `__init__.py` says what belongs there.
"""

__all__ = ["__version__"]
__version__ = "0.10.0"
