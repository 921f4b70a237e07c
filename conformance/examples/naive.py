"""The earlier place of `kvledger_conformance.connectors.naive`."""

from kvledger_conformance.connectors.naive import Metadata, NaiveConnector

__all__ = ["Metadata", "NaiveConnector"]
