"""A store that has lost its contents needs no more memory, and a full store does."""

import json
import random

import pytest

from kvledger.analysis.misses.distances import Distances
from kvledger.scheduler.lookup.reasons import Reason
from tests.support.commands import kvledger

START_MS = 1_800_000_000_000
STEP_MS = 10_000
USERS = 6
MORE_MEMORY = "give the store more memory"


def chats(fleet, before_turn=lambda turn: None, turns=8, **options):
    prompts = [fleet.text(1500) for _ in range(USERS)]
    for turn in range(turns):
        before_turn(turn)
        for prompt in prompts:
            prompt.extend(fleet.text(200))
            fleet.serve(prompt, **{name: choose(turn) for name, choose in options.items()})
    return fleet


def explain(fleet, store_tokens=None):
    """A token takes one byte. Without `store_tokens`, the records do not tell the store's size."""
    fleet.close()
    if store_tokens:
        path = min(fleet.directory.iterdir())
        first, *others = path.read_text().splitlines(keepends=True)
        facts = {"token_bytes": 1, "memory_bytes": store_tokens}
        path.write_text("".join([json.dumps(json.loads(first) | {"facts": facts}) + "\n", *others]))
    return fleet.explain()


def incidents(report):
    """With the numbers of the requests instead of their times."""
    found = [(one["kind"], one["begin"], one["end"]) for one in report["incidents"]]
    return sorted((kind, (begin - START_MS) / STEP_MS, (end - START_MS) / STEP_MS) for kind, begin, end in found)


@pytest.mark.parametrize("size", [None, 30_000, 1 << 30])
def test_a_restart_gets_its_time_and_no_advice_for_more_memory(fleets, size):
    fleet = fleets()
    report = explain(chats(fleet, lambda turn: turn == 3 and fleet.forget()), size)
    verdict = report["verdict"]
    assert verdict["remedy"].startswith("More memory would not have prevented this.")
    assert verdict["text"].endswith("lost its contents between 2027-01-15 08:02:50.000 and 08:03:00.000 UTC.")
    assert incidents(report) == [("loss", 3 * USERS - 1, 3 * USERS)]
    assert (verdict["cause"], verdict["detail"], verdict["share"]) == ("evicted", "", report["incidents"][0]["share"])


def test_each_restart_is_listed(fleets):
    fleet = fleets()
    report = explain(chats(fleet, lambda turn: turn in (2, 6) and fleet.forget()), 1 << 30)
    assert incidents(report) == [("loss", 11, 12), ("loss", 35, 36)]
    assert "several times" in report["verdict"]["text"]


def test_an_outage_gets_its_time_and_the_loss_may_be_from_its_beginning(fleets):
    fleet = fleets()
    reasons = {3: Reason.NO_ANSWER, 4: Reason.NO_ANSWER}
    chats(
        fleet,
        lambda turn: turn in (3, 4, 5) and fleet.forget(),
        reason=lambda turn: reasons.get(turn, Reason.NOT_STORED),
    )
    report = explain(fleet)
    assert report["verdict"]["text"].endswith("from 2027-01-15 08:03:00.000 to 08:04:50.000 UTC.")
    assert incidents(report) == [("loss", 17, 30), ("outage", 18, 29)]
    assert "lost its contents between" in kvledger("explain", fleet.directory).stdout


@pytest.mark.parametrize("store_tokens", [5000, 14_000, 16_000])
def test_a_full_store_gets_the_advice_for_more_memory(fleets, store_tokens):
    report = explain(chats(fleets(store_tokens=store_tokens)), store_tokens)
    assert report["verdict"]["remedy"].lower().startswith(MORE_MEMORY)
    assert not report.get("incidents")


@pytest.mark.parametrize("knows_size", [False, True])
def test_a_burst_that_evicts_everything_at_once_is_no_loss(fleets, knows_size):
    fleet = fleets(store_tokens=30_000)
    chats(fleet, lambda turn: turn == 3 and [fleet.serve(fleet.text(5000)) for _ in range(7)])
    report = explain(fleet, 30_000 * knows_size)
    assert "more memory or a disk tier" in report["verdict"]["remedy"]
    assert not report.get("incidents")


@pytest.mark.parametrize(("knows_size", "restarts"), [(False, False), (True, False), (False, True), (True, True)])
def test_a_restart_stands_out_from_the_steady_evictions_of_a_full_store(fleets, knows_size, restarts):
    fleet = fleets(store_tokens=50_000)
    system = fleet.text(600)
    prompts = [system + fleet.text(1000) for _ in range(100)]
    for number in range(400):
        if restarts and number == 200:
            fleet.forget()
        fleet.serve(fleet.chance.choice(prompts) + fleet.text(20))
    report = explain(fleet, 50_000 * knows_size)
    assert "more memory or a disk tier" in report["verdict"]["remedy"]
    assert [begin < 200 <= end for _, begin, end in incidents(report)] == [True] * restarts


@pytest.mark.parametrize(("size", "doubt"), [(None, "do not include the store's size"), (1 << 30, "too few to fill")])
def test_misses_that_the_records_cannot_explain_are_called_so(fleets, size, doubt):
    """All saves fail, or other engines fill the store."""
    report = explain(chats(fleets(store_tokens=0)), size)
    remedy = report["verdict"]["remedy"]
    assert (doubt in remedy, "cannot tell" in remedy, report["incidents"]) == (True, True, [])


def test_a_distance_counts_each_token_once():
    chance = random.Random(0)
    distances = Distances(300)
    latest = {}  # by conversation: its request and its tokens
    for number in range(1, 301):
        conversation = chance.randrange(20)
        holder, reused = latest.get(conversation, (0, 0))
        tokens = reused + chance.randrange(1, 100)
        latest[conversation] = number, tokens
        distance = distances.add(number, tokens, holder, reused)
        if holder:
            assert distance == sum(tokens for request, tokens in latest.values() if request >= holder)
