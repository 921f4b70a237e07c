"""The earlier place of `kvledger_conformance.properties`."""

from kvledger_conformance.properties import (
    CONTRACT,
    NEED_THE_STORE,
    PROPERTIES,
    WRONG_KV,
    Impossible,
    Violation,
    require,
)

__all__ = ["CONTRACT", "NEED_THE_STORE", "PROPERTIES", "WRONG_KV", "Impossible", "Violation", "require"]
