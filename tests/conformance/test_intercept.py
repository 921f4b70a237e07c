"""`Setup.intercept`: the suite holds and fails the calls of a store that is not Mooncake."""

import asyncio
import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvledger_conformance.engine.compat import Shape
from kvledger_conformance.store.transfer import Fault
from kvledger_conformance.store.world import World
from kvledger_conformance.suite import runner, verdicts
from kvledger_conformance.suite.driver import driving
from kvledger_conformance.testing import Setup
from tests.conformance import strangers
from tests.conformance.test_hazards import judged
from tests.conformance.test_verdicts import broken
from tests.support.limits import HANG_S


class Store:
    def __init__(self):
        self.asked = []

    def get(self, keys, places, *, timeout=1):
        self.asked.append((keys, places, timeout))
        return [f"{key} at {place}" for key, place in zip(keys, places, strict=True)]

    async def fetch(self, key):
        return key.upper()

    @staticmethod
    def probe(key):
        return key == "a"


@pytest.fixture
def world():
    return World()


@pytest.fixture
def setup(world):
    with contextlib.ExitStack() as stack:
        yield Setup(Shape(), "", time.monotonic, stack, world)


@pytest.mark.parametrize(
    ("failure", "answer"), [(None, None), (-1, -1), (lambda _store, keys, _places: len(keys), 2)], ids=repr
)
def test_a_call_fails_as_its_target_says_and_only_as_often_as_the_script_says(setup, world, failure, answer):
    setup.intercept(Store, "get", "get", failure=failure)
    world.add_fault(Fault("get", "code"))
    store = Store()
    assert store.get(["a", "b"], [1, 2]) == answer
    assert store.asked == []
    assert store.get(["a"], [1]) == ["a at 1"]


def test_a_call_raises_an_os_error_by_default_and_else_the_error_of_its_target(setup, world):
    setup.intercept(Store, "probe", "exists")
    setup.intercept(Store, "get", "get", failure=KeyError("gone"))
    world.add_fault(Fault("exists", "code"))
    world.add_fault(Fault("get", "raise_after"))
    store = Store()
    with pytest.raises(OSError, match="the suite lets this call"):
        store.probe("a")
    assert store.probe("a")
    with pytest.raises(KeyError, match="gone"):
        store.get(["a"], [1])
    assert len(store.asked) == 1


def test_a_single_key_fails_and_the_store_never_hears_of_it(setup, world):
    setup.intercept(Store, "get", "get", failure=False, per_key=True)
    world.add_fault(Fault("get", "code", positions=(1,)))
    world.add_fault(Fault("get", "code", positions=(5,)))
    world.add_fault(Fault("get", "raise"))
    store = Store()
    assert store.get(["a", "b", "c"], places=[1, 2, 3], timeout=7) == ["a at 1", False, "c at 3"]
    assert store.asked == [(["a", "c"], [1, 3], 7)]
    assert store.get(["a"], [1]) == ["a at 1"]
    assert store.get(["a", "b"], [1, 2]) == [False, False]
    assert [transfer.failed for transfer in world.transfers] == [True, False, True]


def test_a_coroutine_hangs_at_a_gate_until_it_opens(setup, world):
    store = Store()
    setup.intercept(store, "fetch", "get")
    world.hold("rank0", "get", "before")
    with ThreadPoolExecutor(1) as thread:
        answer = thread.submit(asyncio.run, store.fetch("a"))
        with world.changed:
            assert world.changed.wait_for(world.held, HANG_S)
        assert not answer.done()
        world.release()
        assert answer.result(HANG_S) == "A"


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"operation": "load"}, "operation 'load' of get is unknown; use one of put"),
        ({"per_key": True}, "failure=False"),
    ],
)
def test_a_wrong_description_is_refused(setup, arguments, said):
    with pytest.raises(ValueError, match=said):
        setup.intercept(Store, "get", **{"operation": "get"} | arguments)


@pytest.mark.parametrize(
    ("connector", "scenario", "finding"),
    [
        (strangers.TrustsItsStore, "fault/get-raises", "engine-alive"),
        (strangers.TrustsItsStore, "load/objects-lost", "engine-alive"),
        (strangers.ClosesItsStoreEarly, "shutdown/saves-wait", "no-call-after-close"),
    ],
)
def test_a_failing_call_tells_a_wrong_connector_from_a_right_one(connector, scenario, finding):
    assert judged(strangers.with_own_store, scenario).holds
    assert broken(judged(strangers.of(connector), scenario)) == finding


@pytest.mark.long
def test_a_right_connector_with_its_own_store_gets_a_verdict_on_most_scenarios():
    result = runner.run(strangers.with_own_store, "dev", chosen=("faults",), reuse_ids="never", shrink=False)
    assert [(finding.found_by, finding.story) for finding in result.findings] == []
    assert result.errors == []
    assert len(result.scenarios) >= 60
    assert result.machines[0]["by_action"]["fault"] > 0


def test_a_finding_of_0_8_holds_the_copy_although_its_target_now_intercepts_the_put():
    def reached(**named):
        with driving(verdicts.control(strangers.with_own_store).target, Shape()) as driver:
            driver.do("hold", rank=0, operation="put", **named)
            driver.do("add", name="a", blocks="a", tail=1, tokens=4)
            driver.do("step")
            return [transfer.operation for transfer in driver.world.held()]

    assert (reached(), reached(call=True)) == (["copy_out"], ["put"])
