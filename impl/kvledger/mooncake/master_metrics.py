"""Where a Mooncake master has its metrics, and what they say about the store's space."""

import re
from dataclasses import dataclass, replace

from kvledger.errors import StoreError
from kvledger.keys import DEFAULT_TENANT
from kvledger.mooncake.master_http import metrics_in, read_page

TIMEOUT_S = 2.0
EVICTS_FROM = 0.8
"""A master does not tell from which fill level on it evicts. Mooncake's default and kvledger's advice are both above this."""
_UNLIMITED = 1 << 60
_HAS_TENANTS = b"\nmooncake_tenant_quota_allocatable_capacity_bytes "
_OF_A_TENANT = re.compile(rb'^mooncake_tenant_(\w+)\{tenant_id="(.*)"\} (\d{1,20})$', re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Space:
    """Bytes by tier, "memory" or "disk". `capacity` lacks a tier whose size the master does not know.

    On a master with tenants, the figures of the memory are those of one tenant. All tenants share the disk.
    """

    used: dict[str, float]
    capacity: dict[str, float]
    evicted: float
    """From memory, since the master's start."""
    written: float = 0.0
    """Into memory, since the master's start. Beside other tenants it is a lower bound, which falls after a removal."""
    is_quota: bool = False
    """Whether the memory's capacity is the tenant's quota, and less than the store's memory."""
    evicted_from_anyone: float = 0.0
    """What the master has evicted without telling from which tenant. `evicted` may lack some of these bytes."""


@dataclass(frozen=True, slots=True)
class Tenant:
    """One tenant's bytes of memory."""

    quota: float
    """The master lowers all quotas if their sum exceeds the store's memory."""
    used: float
    evicted: float
    """Because of the quota, since the master's start."""


def read_tenants(address: str, timeout_s: float = TIMEOUT_S) -> dict[str, Tenant] | None:
    """By `tenant_id`. None if the master ignores tenants. Raises StoreError."""
    return _tenants_in(read_page(address, "metrics", timeout_s=timeout_s))


def _tenants_in(page: bytes) -> dict[str, Tenant] | None:
    if _HAS_TENANTS not in page:
        return None
    found = {(name, label): float(value) for name, label, value in _OF_A_TENANT.findall(page)}
    tenants = {}
    for (name, label), quota in found.items():
        if name == b"quota_effective_bytes":
            text = re.sub(rb"\\(.)", rb"\1", label)
            # Mooncake 0.3.13 does not escape the label of this counter.
            evicted = found.get((b"evict_bytes_total", label), found.get((b"evict_bytes_total", text), 0.0))
            used = found.get((b"quota_charged_bytes", label), 0.0)
            tenants[text.decode(errors="replace")] = Tenant(quota, used, evicted)
    return tenants


def read_space(address: str, timeout_s: float = TIMEOUT_S, *, tenant_id: str = DEFAULT_TENANT) -> Space:
    """This tenant's share of the store. Raises StoreError."""
    page = read_page(address, "metrics", timeout_s=timeout_s)
    whole, tenants = _whole_store(address, metrics_in(page)), _tenants_in(page)
    if tenants is None:
        return whole
    own = tenants.get(tenant_id)
    if own is None or not own.quota:
        raise StoreError("metrics", None, f"the master at {address} has no quota for the tenant {tenant_id!r}")
    share = replace(
        whole,
        used=whole.used | {"memory": own.used},
        capacity=whole.capacity | {"memory": own.quota},
        is_quota=own.quota < whole.capacity["memory"],
    )
    if len(tenants) == 1:
        return replace(share, evicted=own.evicted + whole.evicted)
    # The master does not count a tenant's writes.
    return replace(share, evicted=own.evicted, written=own.used + own.evicted, evicted_from_anyone=whole.evicted)


def _whole_store(address: str, found: dict[str, float]) -> Space:
    if not found.get("total_capacity_bytes"):
        raise StoreError("metrics", None, f"{address} is no Mooncake master, or its store has no memory")
    used, capacity = {"memory": found.get("allocated_bytes", 0.0)}, {"memory": found["total_capacity_bytes"]}
    if 0 < found.get("total_file_capacity_bytes", 0.0) < _UNLIMITED:
        capacity["disk"] = found["total_file_capacity_bytes"]
    if "disk" in capacity or found.get("allocated_file_size_bytes"):
        used["disk"] = found.get("allocated_file_size_bytes", 0.0)
    evicted = found.get("evicted_size_bytes_mem", found.get("evicted_size_bytes", 0.0))
    return Space(used, capacity, evicted, written=found.get("value_size_bytes_sum", 0.0))
