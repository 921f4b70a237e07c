"""What `kvledger doctor` and a starting engine say about the tenant."""

from kvledger.errors import StoreError
from kvledger.keys import DEFAULT_TENANT
from kvledger.mooncake.host.memory import readable
from kvledger.mooncake.master_metrics import Tenant, read_tenants
from kvledger.settings.storage import Storage

_IGNORED = "the master ignores tenant_id, so this tenant has no quota. For quotas, start it with --enable_multi_tenants"


def warning(storage: Storage) -> str:
    """Empty unless the operator's master is known to ignore this tenant."""
    return _IGNORED if storage.settings.tenant_id != DEFAULT_TENANT and _tenants(storage) is None else ""


def describe(storage: Storage) -> str:
    """The text of a finding. A warning begins with "but". Empty if no tenant is involved, or nobody tells."""
    if line := warning(storage):
        return f"but {line}"
    own = (_tenants(storage) or {}).get(storage.settings.tenant_id)
    if own is None:
        return ""
    return f"the tenant {storage.settings.tenant_id!r} uses {readable(own.used)} of its quota of {readable(own.quota)}"


def _tenants(storage: Storage) -> dict[str, Tenant] | None:
    """None if the master ignores tenants, and empty if it does not tell."""
    try:
        return read_tenants(storage.master_http) if storage.master_http else {}
    except StoreError:
        return {}
