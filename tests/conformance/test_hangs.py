"""A held transfer goes on for a hook that waits, and for nothing else that a busy host does to the main thread."""

import ctypes
import time

import pytest

from kvledger_conformance.engine import compat, watch
from kvledger_conformance.suite import driver, hangs, verdicts
from tests.conformance import strangers

LIMIT_S = 30.0


@pytest.fixture
def engine():
    """An engine whose first copy out of a block is held."""
    with driver.driving(verdicts.control(strangers.in_dictionary).target, compat.Shape()) as run:
        run.do("hold", rank=0, operation="save")
        run.do("add", name="a", blocks="abc", tail=1, tokens=8)
        run.do("step")
        assert len(run.world.held()) == 1
        yield run.engine


def stall(seconds):
    """Keep the interpreter's lock, as a long garbage collection does, and then go on computing for a while."""
    ctypes.PyDLL(None).usleep(int(seconds * 1e6))
    end = time.monotonic() + 0.05
    while time.monotonic() < end:
        pass


def test_a_main_thread_that_wakes_late_between_hooks_lets_no_copy_pass(engine):
    with hangs.bounded(LIMIT_S, engine):
        watch.settle(pause_s=0.2)
    assert not engine.world.hook_waited


def test_a_stall_of_the_whole_process_lets_no_copy_pass(engine):
    with hangs.bounded(LIMIT_S, engine):
        stall(hangs.POLLING_S + 0.1)
    assert not engine.world.hook_waited


@pytest.mark.parametrize("polls", [False, True])
def test_a_hook_that_waits_for_a_held_copy_is_served(engine, polls):
    save, end = engine.ranks[0].connector.last, time.monotonic() + LIMIT_S
    with hangs.bounded(LIMIT_S, engine):
        while polls and not engine.world.hook_waited and time.monotonic() < end:
            time.sleep(0.001)
        save.result(LIMIT_S)
    assert engine.world.hook_waited
