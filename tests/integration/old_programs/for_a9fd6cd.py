"""A program for 0.3.0. It stays as it is: change kvledger if it fails."""

import sys
from pathlib import Path

from kvledger.local_store.embedded import running_embedded

from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.protocol import Job, Kind
from kvledger.scheduler.side import SchedulerSide
from kvledger.worker.fence import Fence
from tests.support.live import live_engine, on_embedded

PROMPT = list(range(100, 117))
hooks = set()


class OwnSide(SchedulerSide):
    """Names each argument that the connector gives, and overrides the methods that this release has added."""

    def __init__(self, *, settings, plan, keys, ledger, lookups, may_save, decoded_only, recorder, clock, meter):
        given = {name: value for name, value in locals().items() if name not in ("self", "__class__")}
        super().__init__(**given)

    def fit_to(self, steps_in_flight, places):
        hooks.add("fit_to")
        super().fit_to(steps_in_flight, places)

    def time_loads(self, load_seconds):
        hooks.add("time_loads")
        super().time_loads(load_seconds)


class Connector(MooncakeLedgerConnector):
    parts = Parts(record_fence=lambda _: Fence(None), scheduler_side=OwnSide)


def main(folder):
    job = Job(1, Kind.LOAD, 1, (1,), (b"1",), "", "a", (), frozenset(), False, b"h", b"b", ((3, 2),), True)
    assert job.sync is True
    with running_embedded(folder, 32 << 20) as store:
        for hit in (0, 16):
            with live_engine(store, connector=Connector, around=on_embedded(folder)) as engine:
                assert engine.serve("a", PROMPT) == hit
                engine.assert_outputs()
    assert hooks == {"fit_to", "time_loads"}


if __name__ == "__main__":
    main(Path(sys.argv[1]))
