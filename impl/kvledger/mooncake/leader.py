"""Waits until the masters behind an `etcd://` address have a leader.

Mooncake's `setup` must not run before that. Without a leader, 0.3.13 fails after 3 s with a code that names no cause,
and 0.3.14 waits for ten minutes and cannot be interrupted.
"""

import base64
import contextlib
import json
import os
import time

from kvledger.errors import StoreError
from kvledger.mooncake.host.addresses import master_answers
from kvledger.mooncake.master_http import read_page
from kvledger.runtime.clock import running_time
from kvledger.runtime.times import ELECTION_S
from kvledger.settings.config_values import endpoints

CLUSTER = "MC_STORE_CLUSTER_ID"
_ANSWER_S = 2.0
_PAUSE_S = 0.25


def await_leader(address: str) -> None:
    """Raises StoreError if no leader answers in time. If etcd cannot be asked over plain HTTP, Mooncake decides."""
    if not address.startswith("etcd://"):
        return
    cluster, deadline = os.environ.get(CLUSTER) or "mooncake_cluster", running_time() + ELECTION_S
    while (leader := _leader(address, cluster)) is not None:
        if leader.rpartition(":")[2].isdecimal() and master_answers(leader, _ANSWER_S):
            return
        if running_time() >= deadline:
            remedy = f"start masters with --enable_ha, and set {CLUSTER} to their --cluster_id"
            if leader:
                remedy = f"etcd names {leader!r:.80}; give each master an --rpc_address that this host reaches"
            what = f"master_server_address = {address}: no leader of {cluster!r} answered within {ELECTION_S:g} s"
            raise StoreError("find leader", None, f"{what}; {remedy}")
        time.sleep(_PAUSE_S)


def _leader(address: str, cluster: str) -> str | None:
    """The leader's address. Empty if the cluster has no leader, and None if no member of etcd says."""
    key = base64.b64encode(f"mooncake-store/{cluster.removesuffix('/')}/master_view".encode()).decode()
    question = json.dumps({"key": key, "serializable": True})
    for endpoint in endpoints(address):
        with contextlib.suppress(StoreError, ValueError, LookupError, TypeError):
            answer = json.loads(read_page(endpoint, "v3/kv/range", timeout_s=_ANSWER_S, post=question))
            if "header" in answer:
                return base64.b64decode(answer["kvs"][0].get("value", "")).decode() if "kvs" in answer else ""
    return None
