"""A subclass of `SchedulerSide` passes the arguments through. `test_save_limit.py` compares its hits with its base class's."""

import threading
from dataclasses import replace

import pytest

from kvledger.scheduler.side import SchedulerSide
from tests.support.cores import start_under_core
from tests.support.live import PROMPT, FaultyConnector
from tests.support.processes import wait_until


class NamesEachArgument(SchedulerSide):
    def __init__(self, *, settings, plan, keys, ledger, lookups, may_save, decoded_only, recorder, clock, meter):
        given = {name: value for name, value in locals().items() if name not in ("self", "__class__")}
        super().__init__(**given)


class NamesNoArgument(SchedulerSide):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)


@pytest.mark.parametrize("side_class", [NamesEachArgument, NamesNoArgument])
def test_a_subclass_gets_the_engine_and_the_store(engines, tmp_path, monkeypatch, side_class):
    monkeypatch.setattr(FaultyConnector, "parts", replace(FaultyConnector.parts, scheduler_side=side_class))
    records = tmp_path / "records"
    engine = start_under_core(
        engines, connector=FaultyConnector, disk_dir=str(tmp_path / "disk"), record_dir=str(records)
    )
    side = engine.connector.scheduler_side
    engine.serve("a", PROMPT)
    engine.assert_right()
    assert (type(side), len(side.tiers), side.early_loads.are_possible) == (side_class, 1, True)
    assert side.store_size_text
    side.close()
    assert list(records.iterdir())


def test_a_side_that_fails_in_its_constructor_leaves_no_thread(engines, monkeypatch):
    def lookup_threads():
        return {thread for thread in threading.enumerate() if "lookup" in thread.name}

    def fail(*_arguments):
        started.update(lookup_threads() - before)
        raise MemoryError

    before, started = lookup_threads(), set()
    monkeypatch.setattr("kvledger.identity.ranks.Ranks.start", fail)
    with pytest.raises(MemoryError):
        engines()
    assert started
    wait_until(lambda: not started & lookup_threads())
