"""The lookup service of the tests in this folder."""

from collections.abc import Callable
from typing import Any

from kvledger.faults import Faults
from kvledger.health import Health
from kvledger.scheduler.lookup.service import LookupService
from tests.support.lookups import KEYS

TIMEOUT_S, OPEN_S = 30.0, 60.0


def make_service(store: Any, clock: Callable[[], float], **changed: Any) -> LookupService:
    """Its breaker opens at the second failure."""
    sizes: dict[str, Any] = {"shards": 1, "chunk_blocks": 8, **changed}
    health = Health(Faults("lookups"), clock, failures=2, pause_s=OPEN_S)
    return LookupService(client=store, keys=KEYS, timeout_s=TIMEOUT_S, health=health, clock=clock, **sizes)
