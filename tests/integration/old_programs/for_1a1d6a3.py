"""A program for 0.2.0. It stays as it is: change kvledger if it fails."""

import sys
import time
from pathlib import Path

from kvledger.local_store.embedded import running_embedded

from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.mooncake.client import MooncakeClient
from kvledger.protocol import Job, Kind
from kvledger.scheduler.side import SchedulerSide
from kvledger.worker.fence import Fence
from kvledger_conformance.suite.scenarios import SCENARIOS
from kvledger_conformance.testing import scenario_tests, target
from tests.support.live import live_engine, on_embedded

PROMPT = list(range(100, 117))
METHODS = (
    "exists",
    "put",
    "get",
    "get_parts",
    "remove",
    "register",
    "unregister",
    "remove_by_prefix",
    "health",
    "close",
)
LATER_METHODS = ("count_faults_in", "probe", "on_disk", "can_probe", "locate", "put_near", "try_room")
SNAPSHOT = {
    "hit_tokens",
    "loads_accepted",
    "loads_declined",
    "load_jobs",
    "store_jobs",
    "lookups",
    "namespace",
    "never",
}
waits = []


class OwnClient:
    """Has the methods of that release's `StoreClient`, and does not inherit from it."""

    def __init__(self, settings, *, segment_bytes, buffer_bytes, name):
        client = MooncakeClient.connect(settings, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name)
        for method in METHODS + LATER_METHODS:
            setattr(self, method, getattr(client, method))


class OwnFence(Fence):
    def wait(self, timeout_s):
        waits.append(timeout_s)


class OwnSide(SchedulerSide):
    """Names each argument that the connector gives."""

    def __init__(self, *, settings, plan, keys, ledger, lookups, may_save, decoded_only, recorder, clock, meter):
        given = {name: value for name, value in locals().items() if name not in ("self", "__class__")}
        super().__init__(**given)
        self.reports = []

    def apply_reports(self, reports, copied=(), abandoned=()):
        reports = list(reports)
        self.reports += reports
        super().apply_reports(reports, copied, abandoned)


class Connector(MooncakeLedgerConnector):
    parts = Parts(
        clock=time.monotonic, connect_store=OwnClient, record_fence=lambda _: OwnFence(None), scheduler_side=OwnSide
    )


@target("kvledger.connector:MooncakeLedgerConnector")
def described(setup):
    small = {"staging_bytes": "1MiB", "max_batch_bytes": "64KiB", "lookup_wait_s": 2}
    return {"master_server_address": setup.address, "mode": "standalone-store", **small}


def main(folder):
    job = Job(1, Kind.LOAD, 1, (1,), (b"1",), "", "a", (), frozenset(), False, b"h", b"b", ((3, 2),))
    assert (job.home, job.beside, job.forms) == (b"h", b"b", ((3, 2),))
    with running_embedded(folder, 32 << 20) as store:
        for hit in (0, 16):
            with live_engine(store, connector=Connector, around=on_embedded(folder)) as engine:
                assert engine.serve("a", PROMPT) == hit
                engine.assert_outputs()
                snapshot = engine.connector.snapshot()
                assert snapshot.keys() >= SNAPSHOT
                assert snapshot["load_jobs"]["done"] == bool(hit)
                assert engine.connector.scheduler_side.reports
    assert waits
    scenario_tests(described)(SCENARIOS[0])


if __name__ == "__main__":
    main(Path(sys.argv[1]))
