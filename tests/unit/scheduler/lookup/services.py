"""The lookup service of the tests in this folder."""

from collections.abc import Callable
from typing import Any

from kvledger.protocol import Breaker
from kvledger.scheduler.lookup.service import LookupService
from tests.support.lookups import KEYS

TIMEOUT_S, OPEN_S = 30.0, 60.0


def make_service(store: Any, clock: Callable[[], float], **changed: Any) -> LookupService:
    """Its breaker opens at the second failure."""
    sizes: dict[str, Any] = {"shards": 1, "chunk_blocks": 8, **changed}
    breaker = Breaker(threshold=2, initial_s=OPEN_S, max_s=OPEN_S)
    return LookupService(client=store, keys=KEYS, timeout_s=TIMEOUT_S, breaker=breaker, clock=clock, **sizes)
