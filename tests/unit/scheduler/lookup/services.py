"""The lookup service of the tests in this folder."""

from collections.abc import Callable
from typing import Any

from kvledger.observe.meter import Meter
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.scheduler.lookup.service import LookupService
from tests.support.lookups import KEYS
from tests.support.watched import for_lookups

TIMEOUT_S, OPEN_S = 30.0, 60.0


def make_service(store: Any, clock: Callable[[], float], tiers: Any = (), **changed: Any) -> LookupService:
    """Its breaker opens at the second failure."""
    sizes: dict[str, Any] = {"keys": KEYS, "shards": 1, "chunk_blocks": 8, "meter": Meter(clock), **changed}
    health = Health(Faults("lookups"), clock, failures=2, pause_s=OPEN_S)
    sizes["tiers"] = [for_lookups(tier, health.faults, TIMEOUT_S) for tier in tiers]
    return LookupService(client=store, timeout_s=TIMEOUT_S, health=health, clock=clock, **sizes)
