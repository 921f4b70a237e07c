"""A decode step without work is cheap, and work that comes after such steps is still noticed."""

import sys
from collections import Counter

import pytest

from harness.faults import Fault, Gate
from tests.support.limits import HANG_S
from tests.support.live import PROMPT
from tests.support.processes import wait_until

MOST_CALLS = 70
SIZE = {"num_blocks": 200, "max_model_len": 400}
OTHER = list(range(300, 320))


def decode(engine):
    """Begin a long answer, and step until the prompt is saved and only decode steps remain."""
    engine.add("long", PROMPT, max_tokens=360)
    engine.step()
    engine.step()
    settle(engine)
    steps(engine)


def steps(engine):
    for _ in range(4):
        engine.step()


def settle(engine):
    """Step until no job is open. The waits keep a slow machine from using up the answer."""

    def is_settled():
        assert all(rank.connector.rank_side.wait_idle(HANG_S) for rank in engine.ranks)
        return not engine.connector.snapshot()["open_jobs"]

    engine.run(is_settled)


def calls_in_step(engine):
    calls = Counter()

    def count(frame, event, _):
        if event == "call" and frame.f_globals.get("__name__", "").startswith("kvledger."):
            calls[frame.f_code.co_qualname] += 1

    sys.setprofile(count)
    try:
        engine.step()
    finally:
        sys.setprofile(None)
    return calls


def test_a_quiet_step_makes_few_calls(engines):
    engine = engines(**SIZE)
    decode(engine)
    calls = min((calls_in_step(engine) for _ in range(4)), key=Counter.total)  # a step that fills a block has more
    assert calls.total() <= MOST_CALLS, calls


@pytest.mark.parametrize("policy", ["write_through", "write_back"])
def test_each_part_is_asked_for_work(engines, policy):
    """If this fails, give the new part a `has_work`, and add it to `SchedulerSide._polled_parts`."""
    side = engines(write_policy=policy).connector.scheduler_side
    parts = {
        name: part
        for name, part in vars(side).items()
        if hasattr(part, "has_work") or type(part).__module__.startswith("kvledger.scheduler.")
    }
    assert ("_write_back" in parts) == (policy == "write_back")
    assert [name for name, part in parts.items() if not any(part is asked for asked in side._polled_parts)] == []
    assert [name for name, part in parts.items() if part.has_work] == []


def hold_lookups(engine):
    gate = Gate(timeout_s=HANG_S)
    engine.clients["lookup"].add(Fault(operation="exists", gate=gate))
    return gate


def await_lookups(engine):
    wait_until(lambda: (lookups := engine.connector.snapshot()["lookups"])["asked"] == lookups["answered"])


def test_a_request_that_finds_no_place_gets_its_lookup_and_its_prefetch(engines, tmp_path):
    settings = {"disk_dir": str(tmp_path), "max_num_seqs": 1, "lookup_timeout_s": HANG_S, **SIZE}
    writer, engine = engines(**settings), engines(**settings)
    writer.serve("saves", OTHER)
    writer.await_files()
    writer.forget_objects()
    decode(engine)
    gate = hold_lookups(engine)
    engine.add("waits", OTHER)
    steps(engine)
    assert gate.reached.wait(HANG_S)
    gate.open()
    await_lookups(engine)
    steps(engine)
    wait_until(lambda: len(engine.stored_keys()) == 5 + 4)


def test_the_end_of_a_prefetch_is_work_until_the_ranks_are_told(engines, tmp_path):
    settings = {"disk_dir": str(tmp_path), "max_num_seqs": 1, "lookup_timeout_s": HANG_S, **SIZE}
    writer, engine = engines(**settings), engines(**settings)
    writer.serve("saves", OTHER)
    writer.await_files()
    writer.forget_objects()
    decode(engine)
    engine.add("waits", OTHER)
    engine.step()
    await_lookups(engine)
    steps(engine)
    hits = engine.connector.scheduler_side._hits
    assert not hits.has_work
    engine.abort("waits")
    assert hits.has_work
    engine.step()
    assert not hits.has_work


def test_a_late_answer_to_a_recheck_is_heard(engines):
    engine = engines(lookup_timeout_s=HANG_S, **SIZE)
    engine.serve("first", PROMPT)
    engine.forget_objects()
    gate = hold_lookups(engine)
    decode(engine)
    side = engine.connector.scheduler_side
    assert len(side.view().ledger.known) == 5
    gate.open()
    await_lookups(engine)
    engine.step()
    assert side.view().ledger.known == set()
