"""A program for early 0.1.0. It stays as it is: change kvledger if it fails."""

import sys
from pathlib import Path

from kvledger.mooncake.embedded import running_embedded

from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.errors import KvledgerError, StuckCopyError
from kvledger.mooncake.client import MooncakeClient
from kvledger.protocol import Job, Kind, Ledger, Load, PinTable, RankLedger, Report, Result, Tracker
from kvledger.scheduler.side import SchedulerSide
from tests.support.live import live_engine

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


def make_ledger():
    ledger = Ledger(
        num_ranks=1, pins=PinTable(9), max_store_attempts=3, stall_timeout_s=9, retry_backoff_s=1, outage_pause_s=5
    )
    for request_id in "ab":
        ledger.begin_generation(request_id)
    return ledger


def report(ledger, job, result=Result.DONE, bad=()):
    return ledger.apply_report(Report(job_id=job.job_id, ranks=(0,), result=result, bad=bad), 0.0)


def stores(ledger):
    """Whether "b", which shares block 1 with "a", may store."""
    return ledger.emit_store("b", 2, [1, 7], [b"1", b"7"], now=0.0) is not None


def asynchronous_load_and_store():
    ledger = make_ledger()
    load = ledger.emit_load("a", [1], [b"1"], sync=False, now=0.0)
    assert (load.sync, load.reply_to, ledger.load_state("a")) == (False, "a", Load.PENDING)
    assert (report(ledger, load).tainted, ledger.load_state("a")) == ((), Load.LOADED)
    store = ledger.emit_store("a", 3, [1, 2, 3], [b"1", b"2", b"3"], now=0.0)
    assert tuple(ledger.indices(store.job_id)) == (1, 2)


def load_within_a_step():
    for result, bad in ((Result.DONE, ()), (Result.FAILED, (0,))):
        ledger = make_ledger()
        load = ledger.emit_load("a", [1], [b"1"], sync=True, now=0.0)
        assert (load.sync, load.reply_to, ledger.proven([5, 1]), stores(ledger)) == (True, "", 1, False)
        assert set(report(ledger, load, result, bad).tainted) == ({"a", "b"} if bad else set())
        assert (ledger.proven([5, 1]), stores(ledger)) == (2, not bad)


def load_of_another_connector():
    for ok in (True, False):
        ledger = make_ledger()
        number = ledger.sibling_loads("a", [1])
        assert not stores(ledger)
        assert set(ledger.sibling_loaded(number, ok=ok)) == (set() if ok else {"a", "b"})
        assert stores(ledger) == ok


def values_and_rank():
    job = Job(job_id=1, kind=Kind.LOAD, generation=1, block_ids=(1,), hashes=(b"1",), sync=True)
    rank = RankLedger(rank=0, stuck_after_s=9.0, quarantine_s=9.0)
    rank.accept(job)
    assert [rank.start_job(1, 0.0) for _ in range(2)] == [True, False]
    assert rank.finish(1, Result.DONE)
    assert not Tracker(1, waits_for={2}).may_store
    error = StuckCopyError(3, 2.0)
    assert (isinstance(error, KvledgerError), error.job_id, error.waited_s) == (True, 3, 2.0)


class OwnClient:
    """Has the methods of that release's `StoreClient`, and does not inherit from it."""

    def __init__(self, settings, **arguments):
        client = MooncakeClient.connect(settings, **arguments)
        for name in METHODS:
            setattr(self, name, getattr(client, name))


class OwnSide(SchedulerSide):
    def __init__(self, *, steps_in_flight, **others):
        super().__init__(steps_in_flight=steps_in_flight, **others)
        self.tables = []

    def finished(self, request):
        self.tables.append((len(self.block_table(request.request_id)), self.core_has_forgotten()))
        assert self.pool.get_num_free_blocks() > 0
        super().finished(request)


class Connector(MooncakeLedgerConnector):
    parts = Parts(connect_store=OwnClient, scheduler_side=OwnSide)


def own_parts(folder):
    with running_embedded(folder, 32 << 20) as store:
        for hit in (0, 16):
            with live_engine(store, connector=Connector) as engine:
                engine.add("a", PROMPT, 1)
                engine.run_to_idle()
                snapshot = engine.connector.snapshot()
                assert (snapshot["hit_tokens"], snapshot["load_jobs"]["done"]) == (hit, bool(hit))
                assert engine.connector.scheduler_side.tables == [(5, False)]
                engine.assert_outputs()


def main(folder):
    asynchronous_load_and_store()
    load_within_a_step()
    load_of_another_connector()
    values_and_rank()
    own_parts(folder)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
