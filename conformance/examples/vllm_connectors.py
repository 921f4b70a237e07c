"""Earlier names of the targets that are now in `kvledger_conformance.connectors`."""

from kvledger_conformance.connectors.example import example
from kvledger_conformance.connectors.hf3fs import hf3fs
from kvledger_conformance.connectors.multi import multi
from kvledger_conformance.connectors.simple_cpu import simple_cpu

__all__ = ["example", "hf3fs", "multi", "simple_cpu"]
