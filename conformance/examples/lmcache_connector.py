"""The earlier name of a target that is now in `kvledger_conformance.connectors`."""

from kvledger_conformance.connectors.lmcache import in_memory

__all__ = ["in_memory"]
