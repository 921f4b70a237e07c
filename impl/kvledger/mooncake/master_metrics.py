"""Where a Mooncake master has its metrics, and what they say about the store's space."""

from dataclasses import dataclass

from kvledger.errors import StoreError
from kvledger.mooncake.host.addresses import split_address
from kvledger.mooncake.master_http import read_metrics
from kvledger.settings.config import Settings
from kvledger.settings.config_values import is_locator

DEFAULT_RPC_PORT, DEFAULT_HTTP_PORT = 50051, 9003
TIMEOUT_S = 2.0
EVICTS_FROM = 0.8
"""A master does not tell from which fill level on it evicts. Mooncake's default and kvledger's advice are both above this."""
_UNLIMITED = 1 << 60


@dataclass(frozen=True, slots=True)
class Space:
    """Bytes by tier, "memory" or "disk". `capacity` lacks a tier whose size the master does not know."""

    used: dict[str, float]
    capacity: dict[str, float]
    evicted: float
    """From memory, since the master's start."""
    written: float = 0.0
    """Into memory, since the master's start."""


def http_address(settings: Settings) -> str | None:
    """host:port of the metrics of the configured master, if it is known.

    A master at another port than the default may share its host with a second master, whose figures would be wrong here.
    """
    if settings.master_http != "auto":
        return None if settings.master_http == "off" else settings.master_http
    master = settings.master_server_address
    if master is None or is_locator(master) or split_address(master)[1] != DEFAULT_RPC_PORT:
        return None
    return f"{master.rpartition(':')[0]}:{DEFAULT_HTTP_PORT}"


def read_space(address: str, timeout_s: float = TIMEOUT_S) -> Space:
    """Raises StoreError."""
    found = read_metrics(address, timeout_s)
    if not found.get("total_capacity_bytes"):
        raise StoreError("metrics", None, f"{address} is no Mooncake master, or its store has no memory")
    used, capacity = {"memory": found.get("allocated_bytes", 0.0)}, {"memory": found["total_capacity_bytes"]}
    if 0 < found.get("total_file_capacity_bytes", 0.0) < _UNLIMITED:
        capacity["disk"] = found["total_file_capacity_bytes"]
    if "disk" in capacity or found.get("allocated_file_size_bytes"):
        used["disk"] = found.get("allocated_file_size_bytes", 0.0)
    evicted = found.get("evicted_size_bytes_mem", found.get("evicted_size_bytes", 0.0))
    return Space(used, capacity, evicted, written=found.get("value_size_bytes_sum", 0.0))
