"""A program for 0.1.0. It stays as it is: change kvledger if it fails."""

import pickle
import sys
from pathlib import Path

from kvledger.mooncake.embedded import running_embedded

from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.mooncake.client import MooncakeClient
from kvledger.protocol import Job, Kind
from kvledger.scheduler.side import SchedulerSide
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
LATER_METHODS = ("count_faults_in", "probe", "on_disk", "can_probe")


class OwnClient:
    """Has the methods of that release's `StoreClient`, and does not inherit from it."""

    def __init__(self, settings, **arguments):
        client = MooncakeClient.connect(settings, **arguments)
        for name in METHODS + LATER_METHODS:
            setattr(self, name, getattr(client, name))


class OwnSide(SchedulerSide):
    def __init__(self, *, from_old_store, **others):
        self.loads, self.asked = [], []
        super().__init__(from_old_store=from_old_store or self.asked.extend, **others)

    def build_step(self, output):
        plan = super().build_step(output)
        self.loads += [pickle.loads(pickle.dumps(job)) for job in plan.jobs if job.kind is Kind.LOAD]
        return plan


class Connector(MooncakeLedgerConnector):
    parts = Parts(connect_store=OwnClient, scheduler_side=OwnSide)


def serve(store, folder, ranks):
    """On the local store. Returns the scheduler side."""
    with live_engine(store, connector=Connector, around=on_embedded(folder), ranks=ranks, heads=4) as engine:
        engine.add("a", PROMPT)
        engine.run_to_idle()
        engine.assert_outputs()
        side = engine.connector.scheduler_side
        assert engine.connector.snapshot()["load_jobs"]["done"] == len(side.loads)
        return side


def main(folder):
    job = Job(1, Kind.LOAD, 1, (1, 2), (b"1", b"2"), "", "a", (0, 4), frozenset({0}), True)
    assert (job.shards, job.old, job.keep) == ((0, 4), {0}, True)
    with running_embedded(folder, 32 << 20) as store:
        assert serve(store, folder, 2).loads == []
        for ranks, shards in ((2, ()), (1, (2, 2, 2, 2))):
            side = serve(store, folder, ranks)
            [load] = side.loads
            assert (load.shards, load.old, side.asked) == (shards, set(), list(load.hashes))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
