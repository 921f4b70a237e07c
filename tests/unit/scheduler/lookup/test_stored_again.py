"""What the operator is told about blocks of format 1 and of an old store. `test_mixtures.py` checks which blocks these are."""

import pytest

from kvledger.keys import CHECKED, OLD_SECRET, RETIRED, Form
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.protocol import Kind, Result, Settled
from kvledger.scheduler.lookup import stored_again
from kvledger.scheduler.lookup.questions import IN_MEMORY, Place
from kvledger.scheduler.lookup.stored_again import LOG_EVERY_S, StoredAgain
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier
from tests.support.dict_tier import DictTier
from tests.support.ledgers import make_job
from tests.support.old_store import JoinedStore


def loaded(*forms, **fields):
    job = make_job(1, Kind.LOAD, forms=forms, **fields)
    return Settled(job=job, request_id="a", result=Result.DONE, bad=(), current=True)


@pytest.fixture
def lines(monkeypatch):
    lines = []
    for level in ("info", "warning"):
        monkeypatch.setattr(stored_again.logger, level, lambda text, *values: lines.append(text % values))
    return lines


@pytest.mark.parametrize(("integrity", "warnings"), [("on", 1), ("off", 0)])
def test_the_first_block_of_format_1_gives_a_warning(lines, integrity, warnings):
    again = StoredAgain(load_settings({"integrity": integrity}, {}), Meter(), 0.0)
    again.end(loaded(Form(2, 4), Form()), (), 0.0)
    assert lines == []
    for _ in range(2):
        again.end(loaded(Form(1), Form()), (), 0.0)
    assert ["read_format_1" in line for line in lines] == [True] * warnings


@pytest.mark.parametrize("masters", ["127.0.0.1:2", "127.0.0.1:1 to 127.0.0.1:2"])
def test_a_folders_blocks_are_stored_again_and_no_folder_counts_as_the_old_store(tmp_path, masters):
    read_only = DiskTier(tmp_path)
    read_only.is_writable = False
    meter = Meter()
    meter.on = True
    again = StoredAgain(load_settings({"master_server_address": masters}, {}), meter, 0.0)
    places = [Place(tier=read_only), Place(tier=DiskTier(tmp_path))]
    assert again.end(loaded(), places, 0.0) == [b"a", b"b"]
    assert again.end(loaded(copy_up=frozenset({0, 1})), places, 0.0) == [b"a"], "only a save reaches the other tiers"
    assert not meter.take({}).get(metrics.UPGRADE_BLOCKS.series("old"))


def test_an_upgrade_has_one_line_a_minute(lines):
    again = StoredAgain(load_settings({"master_server_address": "127.0.0.1:1 to 127.0.0.1:2"}, {}), Meter(), 0.0)
    loads = [([Place(tier=JoinedStore(None)), IN_MEMORY], 1.0), ((), LOG_EVERY_S), ((), LOG_EVERY_S + 1)]
    assert [again.end(loaded(), places, now) for places, now in loads] == [[b"a"], [], []]
    assert lines == ["kvledger: store upgrade: 1 of 4 loaded blocks came from the old store in the last 60 s"]


def test_each_block_of_one_load_is_judged_by_its_own_place():
    writable, read_only = DictTier("writable"), DictTier("read-only")
    read_only.is_writable = False
    places = {
        b"in memory": IN_MEMORY,
        b"failed": Place(tier=read_only),
        b"copied up": Place(tier=writable),
        b"only below": Place(tier=writable),
        b"read-only": Place(tier=read_only),
        b"format 1": Place(Form(RETIRED)),
        b"old secret": Place(Form(CHECKED + OLD_SECRET)),
        b"other size": Place(Form(of=4), writable),
    }
    forms = tuple(place.form or Form() for place in places.values())
    job = make_job(
        1, Kind.LOAD, block_ids=tuple(range(8)), hashes=tuple(places), forms=forms, copy_up=frozenset({2, 4})
    )
    settled = Settled(job=job, request_id="a", result=Result.FAILED, bad=(1,), current=True)
    again = StoredAgain(load_settings({}, {}), Meter(), 0.0)
    assert again.end(settled, list(places.values()), 0.0) == [b"only below", b"read-only", b"format 1", b"old secret"]
