"""Which work of the device a load waits for (model `EarlyLoad`).

vLLM's scheduler and the store are real. The simulated device runs a forward only when the test takes that step's output.
"""

import threading
import time
from unittest import mock

import pytest
from vllm.v1.core.kv_cache_utils import KVCacheBlockCopy
from vllm.v1.core.sched.output import SchedulerOutput

from kvledger.protocol import Job, Kind
from kvledger.scheduler.early_loads import EarlyLoads
from kvledger.vllm_glue.engine import Engine, Facts
from kvledger_conformance.engine.compat import STATE
from tests.support.late_sibling import BESIDE_LATE_SIBLING
from tests.support.limits import HANG_S
from tests.support.live import PROMPT

HIT = [*PROMPT, 1]
CACHES = {"attention": (), "window": (6, None), "state": (STATE, None)}


class Reader:
    """An engine with one running request, whose steps the test makes. The store has `HIT`."""

    def __init__(self, engines, **facts):
        facts = {"depth": 2, "lookup_wait_s": 2.0} | facts
        engines(**facts).serve("writer", HIT, max_tokens=1)
        self.engine = engines(**facts)
        self.side = self.engine.ranks[0].connector.rank_side
        self._stream = self.engine.ranks[0].stream
        self._is_held = threading.Event()
        self._wait = self._stream.wait
        self._stream.wait = self._note_wait
        self.engine.add("other", [7], max_tokens=3)

    def _note_wait(self, number):
        if number > self._stream.done:
            self._is_held.set()
        self._wait(number)

    def launch_step(self):
        return self.engine._launch(self.engine.scheduler.schedule(), fail_forward=False)

    def launch_kernel(self):
        """Work that no output waits for."""
        self._stream.launch(lambda: None)

    def take_output(self):
        flight = self.engine.flights[0]
        self.engine.scheduler.update_from_output(flight.output, self.engine._land(flight))

    def launch_load(self):
        self.engine.add("hit", HIT)
        self.launch_step()
        assert self.engine.loaded == {"hit": len(PROMPT)}

    def load_waits(self):
        """Whether a load in the next step needs the device to go on."""
        self.launch_load()
        deadline = time.monotonic() + HANG_S
        while not self._is_held.is_set() and not self.side.wait_idle(0.01):
            if time.monotonic() > deadline:
                raise TimeoutError("the load neither ends nor waits for the device")
        return self._is_held.is_set()

    def assert_right(self):
        while self.engine.flights:
            self.take_output()
        self.engine.assert_right()
        assert self.engine.computed["hit"] < len(PROMPT)


@pytest.mark.parametrize("cache", CACHES)
def test_a_load_into_a_block_just_freed_ends_before_the_running_step(engines, cache):
    reader = Reader(engines, windows=CACHES[cache])
    reader.engine.add("short", [8], max_tokens=1)
    reader.launch_step()
    freed = set(reader.engine.tables()["short"])
    assert reader.launch_step().works
    reader.take_output()
    assert not reader.load_waits()
    assert freed & set(reader.engine.tables()["hit"])
    reader.assert_right()


UNSAFE = {"producer": {"role": "kv_producer"}, "pipeline": {"ranks": 2, "stages": 2}, "sibling": BESIDE_LATE_SIBLING}


@pytest.mark.parametrize("kind", UNSAFE)
def test_a_load_waits_for_the_running_step_in_the_engine_of_a(engines, kind):
    reader = Reader(engines, **UNSAFE[kind])
    reader.launch_step()
    assert reader.load_waits()
    reader.assert_right()


def test_a_load_waits_for_the_draft_of_a_step_whose_output_has_arrived(engines):
    reader = Reader(engines)
    reader.launch_step()
    reader.launch_kernel()
    reader.take_output()
    assert reader.load_waits()
    reader.assert_right()


def test_an_early_load_waits_for_all_that_lies_before_the_running_forward(engines):
    """That may be an earlier step's draft, or the running step's zeroing."""
    reader = Reader(engines)
    reader.launch_step()
    reader.launch_kernel()
    reader.launch_step()
    reader.take_output()
    assert reader.load_waits()
    reader.assert_right()


def test_a_rank_that_has_missed_a_plan_takes_no_older_fence(engines):
    reader = Reader(engines)
    reader.launch_step()
    reader.launch_kernel()
    with mock.patch.object(reader.side, "bind"):
        reader.launch_step()
    reader.take_output()
    assert reader.load_waits()
    reader.assert_right()


def test_a_load_waits_if_vllm_zeroes_a_target(engines):
    reader = Reader(engines, windows=CACHES["state"])
    reader.engine.connector.get_loaded_kv_cache_group_ids = lambda _request: ()  # vLLM spares only these groups
    reader.launch_step()
    assert reader.load_waits()
    reader.assert_right()


def test_a_load_is_not_early_if_its_step_copies_from_or_to_a_target():
    """No known release of vLLM makes such a schedule."""
    output = SchedulerOutput.make_empty()
    output.kv_cache_block_copies = [KVCacheBlockCopy(src_block_id=1, dst_block_id=2)]
    loads = [Job(block, Kind.LOAD, 1, (block,), (b"name",)) for block in (1, 2, 3)]
    rule = EarlyLoads(Engine(Facts(is_only_connector=True, defers_frees=True, has_one_stage=True)))
    assert rule.among(loads, output, previous_in_flight=True) == (3,)


@pytest.mark.parametrize(("facts", "steps"), [({}, 1), (BESIDE_LATE_SIBLING, 2)], ids=["alone", "sibling"])
def test_only_without_a_sibling_a_load_runs_during_the_forward_of_a_cpu(engines, facts, steps):
    """Each forward outlasts the transfers that have started. The test counts the forwards until the blocks have changed."""
    reader = Reader(engines, depth=1, **facts)
    (rank,) = reader.engine.ranks
    cache = next(iter(rank.tensors.values()))
    before = cache.clone()
    forward = reader.engine._launch_forward
    has_arrived = []

    def long_forward(*arguments):
        assert reader.side.wait_idle(HANG_S)
        target = reader.engine.tables()["hit"][0]
        has_arrived.append(cache[target].numpy().tobytes() != before[target].numpy().tobytes())
        forward(*arguments)

    with mock.patch.object(reader.engine, "_launch_forward", long_forward):
        reader.launch_load()
        reader.take_output()
        reader.launch_step()
    assert has_arrived.index(True) + 1 == steps
    reader.assert_right()
