"""What `kvledger doctor` says about the tenant."""

from kvledger.errors import StoreError
from kvledger.keys import DEFAULT_TENANT
from kvledger.mooncake.host.memory import readable
from kvledger.mooncake.master_metrics import http_address, read_tenants
from kvledger.settings.config import Settings


def describe(settings: Settings) -> str:
    """The text of a finding. A warning begins with "but". Empty if no tenant is involved, or nobody tells."""
    try:
        tenants = read_tenants(address) if (address := http_address(settings)) else {}
    except StoreError:
        return ""
    if tenants is None and settings.tenant_id != DEFAULT_TENANT:
        return (
            "but the master ignores tenant_id, so this tenant has no quota, and can load what the default tenant has in "
            "memory. Start the master with --enable_multi_tenants, or set a cache_prefix"
        )
    own = (tenants or {}).get(settings.tenant_id)
    if own is None:
        return ""
    return (
        f"the tenant {settings.tenant_id!r} uses {readable(int(own.used))} of its quota of {readable(int(own.quota))}"
    )
