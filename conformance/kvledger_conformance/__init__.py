"""A conformance suite for vLLM KV connectors.

It drives any `KVConnectorBase_V1` through vLLM's own scheduler, block pool and aggregator, delays its copies, and reads back
what it stored. A connector on Mooncake also meets a simulated store that can be held, refused or broken at will.
Authors start at `kvledger_conformance.testing`.
"""

__version__ = "0.10.0"
