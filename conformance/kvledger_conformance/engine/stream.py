"""The earlier place of `kvledger_conformance.stream`."""

from kvledger_conformance.stream import Event, Stream, on, recorded

__all__ = ["Event", "Stream", "on", "recorded"]
