"""A direct load gives up while its bytes still move. vLLM's real scheduler runs; one step takes one second of the test's clock.

The engine checks in each step that no forward writes under a transfer, and that each request computes on the right bytes.
"""

import dataclasses
import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from vllm.v1.request import RequestStatus

from conformance.event_traces import check
from conformance.refinement import predicates
from kvledger.cli import event_timeline
from kvledger.observe import trace
from kvledger_conformance.engine.compat import STATE, Shape
from kvledger_conformance.properties import Violation
from kvledger_conformance.store.transfer import read_segments
from kvledger_conformance.suite import targets
from kvledger_conformance.suite.driver import Driver, driving

AT_ONCE = 5
"""Steps from a request's arrival to its computation, if its load fails in between. The quarantine takes 20 steps."""
ROOMY = Shape(num_blocks=40)


@contextmanager
def stored(shape: Shape = ROOMY, *, refine: Any = predicates.check, **options: Any) -> Iterator[Driver]:
    """An engine whose store has the prompt "abc", and whose own cache is empty. In the end every block must be free."""
    target = targets.find("kvledger-direct").with_options(**options)
    with driving(dataclasses.replace(target, refine=refine), shape) as driver:
        ask(driver, "first")
        driver.do("steps", count=20)
        driver.do("forget")
        yield driver
        driver.do("finish")


def ask(driver: Driver, name: str, blocks: str = "abc") -> None:
    driver.do("add", name=name, blocks=blocks, tail=2, tokens=6)


def steps_until_it_runs(driver: Driver, name: str, pace: str = "late") -> int:
    for steps in range(100):
        if driver.engine.requests[name].status is RequestStatus.RUNNING:
            return steps
        driver.do("step", pace=pace)
    raise TimeoutError(driver.story())


def late_load(driver: Driver, rank: int = 0) -> None:
    driver.do("fault", operation="get", kind="late", rank=rank)
    ask(driver, "b")


def land_other_bytes(driver: Driver) -> None:
    """The late write lands, in blocks that no request and no hash leads to. Its bytes are wrong, so a reader would notice."""
    (late,) = driver.world.late()
    blocks = [driver.engine.pool.blocks[b] for b in late.notes["blocks"]]
    assert {(block.ref_cnt, block.block_hash) for block in blocks} == {(1, None)}
    assert not late.notes["blocks"].keys() & {b for table in driver.engine.tables().values() for b in table}
    junk = [(segments, b"\x55" * len(read_segments(segments))) for segments in late.segments]
    late.start_late(junk)
    driver.do("land")
    assert all(read_segments(segments) == data for segments, data in junk)


@pytest.mark.parametrize(
    ("shape", "pace"),
    [
        ({}, "late"),
        ({"ranks": 2}, "late"),
        ({"depth": 2}, "poll"),
        ({"windows": (None, 5)}, "late"),
        ({"windows": (None, STATE)}, "late"),
    ],
    ids=["plain", "two ranks", "polls", "window", "state"],
)
def test_the_request_computes_into_other_blocks_at_once(shape, pace):
    with stored(dataclasses.replace(ROOMY, **shape)) as driver:
        late_load(driver, rank=driver.engine.shape.ranks - 1)
        assert steps_until_it_runs(driver, "b", pace) <= AT_ONCE
        land_other_bytes(driver)
        ask(driver, "same prompt")


def test_the_request_hits_its_local_prefix_again():
    with stored() as driver:
        ask(driver, "prefix", "a")
        driver.do("steps", count=20)
        late_load(driver)
        assert steps_until_it_runs(driver, "b") <= AT_ONCE
        assert (driver.engine.loaded["b"], driver.engine.computed["b"]) == (8, 10)
        land_other_bytes(driver)


@pytest.mark.parametrize("limits", [(4.0, 30.0), (30.0, 4.0)])
def test_a_call_that_hangs_holds_the_request_until_the_first_limit(limits):
    with stored(load_timeout_s=limits[0], silence_timeout_s=limits[1]) as driver:
        driver.do("hold", rank=0, operation="get")
        ask(driver, "b")
        assert 4 < steps_until_it_runs(driver, "b") <= 4 + AT_ONCE
        driver.do("open")
        driver.do("steps", count=10)
        assert not driver.engine.busy, "a call that came back needs no quarantine"


def test_the_request_waits_for_a_rank_that_has_not_answered():
    with stored(dataclasses.replace(ROOMY, ranks=2), silence_timeout_s=30.0) as driver:
        driver.do("hold", rank=1, operation="get")
        late_load(driver)
        driver.do("steps", count=AT_ONCE)
        assert driver.engine.requests["b"].status is RequestStatus.WAITING_FOR_REMOTE_KVS
        driver.do("open")
        assert steps_until_it_runs(driver, "b") <= AT_ONCE
        land_other_bytes(driver)


@pytest.mark.parametrize("steps", [1, 2], ids=["before vLLM is told", "after vLLM is told"])
def test_an_engine_without_requests_releases_the_blocks_of_an_aborted_load(steps):
    with stored() as driver:
        late_load(driver)
        driver.do("steps", count=steps)
        driver.do("abort", name="b")
        driver.do("steps", count=AT_ONCE)
        assert not driver.engine.scheduler.requests
        land_other_bytes(driver)
        driver.do("steps", count=int(targets.QUARANTINE_S))
        assert driver.engine.pool.get_num_free_blocks() == ROOMY.num_blocks - 1


def test_a_request_that_waits_for_the_same_blocks_goes_on():
    with stored(shared_load_wait_s=60.0) as driver:
        late_load(driver)
        ask(driver, "sibling")
        assert steps_until_it_runs(driver, "sibling") <= AT_ONCE
        land_other_bytes(driver)


@pytest.mark.vllm_interface
def test_a_request_that_does_not_fit_beside_the_reserved_blocks_lets_others_pass():
    with stored(Shape(num_blocks=7, max_model_len=20), max_pinned_blocks=4) as driver:
        late_load(driver)
        driver.do("steps", count=AT_ONCE)
        ask(driver, "small", "c")
        assert steps_until_it_runs(driver, "small") == 1
        land_other_bytes(driver)


@pytest.mark.parametrize(("budget", "loads"), [(2, False), (3, True)])
def test_no_hit_is_offered_while_more_blocks_are_reserved_than_may_be_pinned(budget, loads):
    with stored(max_pinned_blocks=budget) as driver:
        late_load(driver)
        driver.do("step")
        driver.do("abort", name="b")
        driver.do("steps", count=AT_ONCE)
        ask(driver, "next")
        steps_until_it_runs(driver, "next")
        assert ("next" in driver.engine.loaded) is loads


def one_of_two_ranks_abandons_behind_a_local_hit(**options: Any) -> None:
    with stored(dataclasses.replace(ROOMY, ranks=2), refine=None, **options) as driver:
        ask(driver, "prefix", "a")
        driver.do("steps", count=20)
        late_load(driver)
        if steps_until_it_runs(driver, "b") > AT_ONCE or driver.engine.computed["b"] != 10:
            raise Violation("refines-the-model", "the request does not compute at once")
        if "b" not in driver.engine.connector.scheduler_side.view().ledger.nohit:
            raise Violation("refines-the-model", "the request may be offered its failed hit again")


def test_one_rank_is_enough_to_abandon_a_load():
    one_of_two_ranks_abandons_behind_a_local_hit()


def test_the_model_accepts_the_recording_unless_the_request_gets_a_target_again(tmp_path):
    one_of_two_ranks_abandons_behind_a_local_hit(trace_dir=str(tmp_path))
    (path,) = tmp_path.iterdir()
    events = trace.read(path)
    (at,) = (event["seq"] for event in events if event["action"] == "ApplyAbandoned")
    load = next(event for event in events[at::-1] if event["action"] == "EmitLoad")
    next(event for event in events[at:] if event["action"] == "BeginGeneration")["table"][1] = load["blocks"][0]
    wrong = tmp_path / "wrong.jsonl"
    wrong.write_text("".join(json.dumps(event) + "\n" for event in events))

    verdicts = check.check_all([path, wrong])

    assert [(v.accepted, v.broken, v.open_jobs) for v in verdicts] == [(True, (), 0), (False, ("PinnedNotFreed",), 0)]
    assert ["Not safe" in str(event_timeline.read(one)) for one in (path, wrong)] == [False, True]
