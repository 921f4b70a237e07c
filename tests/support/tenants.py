"""A real master with tenants, and a memory owner."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from harness.store_secret import store_secret
from kvledger.local_store.master import end_master, start_master
from kvledger.mooncake.native import MooncakeClient
from tests.support import clients
from tests.support.storage import storage_of

MIB = 1 << 20


class TenantStore(NamedTuple):
    master_address: str
    metrics_port: int

    def values(self, tenant_id: str | None) -> dict[str, Any]:
        """The settings of an engine of this tenant. None leaves `tenant_id` unset."""
        values = {"master_server_address": self.master_address, "master_http": f"127.0.0.1:{self.metrics_port}"}
        return (
            values
            | {"mode": "standalone-store", "store_secret": store_secret()}
            | ({} if tenant_id is None else {"tenant_id": tenant_id})
        )

    def client(self, tenant_id: str) -> contextlib.AbstractContextManager[MooncakeClient]:
        return _closing(clients.connect(storage_of(self.values(tenant_id)).client(), name="test"))


@contextlib.contextmanager
def _closing(client: MooncakeClient) -> Iterator[MooncakeClient]:
    try:
        yield client
    finally:
        client.close(5.0)


@contextlib.contextmanager
def store_with_tenants(folder: Path, memory_mib: int, quotas_mib: dict[str, int]) -> Iterator[TenantStore]:
    policy = folder / "tenants.yaml"
    lines = [f"  - name: {json.dumps(name)}\n    quota: {quota}MB\n" for name, quota in quotas_mib.items()]
    policy.write_text("version: 1\ntenants:\n" + "".join(lines), encoding="utf-8")
    master, rpc_port, metrics_port = start_master(
        "--enable_multi_tenants=true", f"--tenant_quota_connector_uri={policy}"
    )
    store = TenantStore(f"127.0.0.1:{rpc_port}", metrics_port)
    try:
        settings = storage_of(store.values(None)).client()
        owner = MooncakeClient.connect(settings, segment_bytes=memory_mib * MIB, buffer_bytes=0, name="owner")
        with _closing(owner), clients.shared(store):
            yield store
    finally:
        end_master(master)
