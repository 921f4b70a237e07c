"""What the ranks hear of ended requests, and when."""

from types import SimpleNamespace

import pytest

from kvledger.keys import Form
from kvledger.labels import Label
from kvledger.protocol import Kind, Result, Settled, Use
from kvledger.scheduler.uses import Uses
from tests.support.ledgers import make_job, make_ledger

NAMES = (b"a", b"b", b"c")


def make_uses():
    ledger = make_ledger()
    ledger.reset("second", refused=False)
    return ledger, Uses(ledger, Form(), None, has_keepers=True)


def turn(*names):
    return SimpleNamespace(used=lambda: list(names))


def test_a_use_keeps_its_epoch_and_has_the_tiers_of_a_load_in_that_epoch():
    ledger, uses = make_uses()
    places = {"from_disk": (0, 2), "tiers": ("far", "near"), "forms": (Form(), Form(1), Form())}
    load = make_job(1, Kind.LOAD, block_ids=(1, 2, 3), hashes=NAMES, epoch="second", **places)
    uses.finished(turn(b"a"), load, ())
    uses.finished(turn(), None, ())
    ledger.reset("third", refused=False)
    uses.finished(turn(b"a"), load, ())
    assert uses.take() == (
        Use("second", NAMES, from_disk=(b"a", b"c"), forms=((b"b", 1, 0),), tiers=("far", "near")),
        Use("third", (b"a",)),
    )


def test_blocks_that_stay_in_memory_concern_the_keepers_only_if_an_old_store_has_given_them():
    _, uses = make_uses()
    name = b"a" + Label(in_memory=True).suffix
    load = make_job(1, Kind.LOAD, block_ids=(1,), hashes=(name,), epoch="second", from_disk=(0,), tiers=("old",))
    uses.finished(turn(name), None, ())
    uses.finished(turn(name), load, ())
    assert uses.take() == (Use("second", (name,), from_disk=(name,), tiers=("old",)),)


@pytest.mark.parametrize("result", Result)
@pytest.mark.parametrize("order", [(1, 2, 3), (2, 1, 3)], ids=str)
def test_a_use_waits_for_each_earlier_save_however_it_ends_and_for_no_later_save(order, result):
    _, uses = make_uses()
    uses.finished(turn(b"a"), None, [make_job(1), make_job(2)])
    uses.finished(turn(b"b"), None, [make_job(3)])
    told = []
    for job_id in order:
        uses.settled(Settled(job=make_job(job_id), request_id="a", result=result, bad=(), current=False))
        told.append([use.names for use in uses.take()])
    assert told == [[], [(b"a",)], [(b"b",)]]
