"""In every kind of step, a save reads its blocks only after all forwards that were launched before the step's end.

The stream is simulated. It runs a forward only when the rank's threads can do no more, so an early read always gets old bytes.
"""

import itertools
import threading

import pytest

from harness.ranks import BareRank
from kvledger.protocol import Kind, Result, StepPlan
from kvledger.worker.fence import Fence
from kvledger_conformance.engine.compat import STATE
from kvledger_conformance.stream import Stream
from tests.support.clients import connect
from tests.support.processes import wait_until
from tests.support.ranks import BLOCKS, SHAPE, job, make_caches, make_storage

TARGET, NOT_STORED = BLOCKS - 1, 99


class WatchedEvent:
    """An event on the rank's stream. It notes which forward a thread waits for."""

    def __init__(self, rank):
        self._rank, self._mark = rank, rank.stream.launched
        self._hook_thread = threading.current_thread()

    def query(self):
        if threading.current_thread() is self._hook_thread:  # nobody else would run the stream while a hook waits
            self._rank.stream.run_to(self._mark)
        self._rank.awaited.add(self._mark)
        return self._rank.stream.done >= self._mark


class LateRank(BareRank):
    """A forward fills each of its blocks with the block's number, and that number is also the block's name."""

    def __init__(self, storage, keys):
        self.stream, self.awaited, self.heard = Stream(), {0}, []
        self._job_ids = itertools.count(1)
        client, caches = connect(storage.client(), name="late"), make_caches("cpu", None, 1, SHAPE)
        super().__init__(storage, keys, client, caches, BLOCKS, record_fence=lambda _: Fence(WatchedEvent(self)))

    def play(self, hooks, *, blocks=(), saves=(), load=False, confirms=True, **plan):
        """One step, with a job for each block of `saves`. If it `confirms`, their verdict follows as early as it can."""
        jobs = [job(next(self._job_ids), Kind.STORE, [block], [block]) for block in saves]
        if load:
            jobs.insert(0, job(next(self._job_ids), Kind.LOAD, [TARGET], [NOT_STORED], reply_to="r"))
        actions = {
            "loads": self.side.start_loads,
            "forward": lambda: self.stream.launch(lambda: self._fill(blocks)),
            "saves": lambda: self.side.submit_saves(forward_failed=False),
            "fails": lambda: self.side.submit_saves(forward_failed=True),
            "poll": lambda: self.heard.extend(self.collect().reports),
        }
        self.side.bind(StepPlan(namespace=self.keys.agreement, jobs=tuple(jobs), forward="forward" in hooks, **plan))
        for hook in hooks.split():
            self._rest()
            actions[hook]()
        if confirms:
            self.confirm(*jobs)

    def _fill(self, blocks):
        for block in blocks:
            self.caches["layer0"][block] = block

    def _rest(self):
        wait_until(lambda: max(self.awaited.copy()) > self.stream.done or self.side.wait_idle(0.0), pause_s=0.001)

    def run_forwards(self):
        while self.stream.done < self.stream.launched:
            self._rest()
            self.stream.run_to(self.stream.done + 1)
        self.heard += self.reports()

    def stored(self, name):
        """The different values in an object; None if the store lacks the object."""
        (report,) = self.run(job(next(self._job_ids), Kind.LOAD, [TARGET], [name], reply_to="r"))
        return None if report.bad else self.caches["layer0"][TARGET].unique().tolist()


@pytest.fixture(params=["staged", "direct"])
def rank(request, store, keys):
    made = LateRank(make_storage(store, transfer_mode=request.param), keys)
    yield made
    made.stream.run_to(made.stream.launched)
    made.side.close()


USUAL = "loads forward saves poll"
STEPS = {
    "usual": USUAL,
    "loads after the launch": "forward loads saves poll",
    "polls": "poll loads poll forward poll saves poll poll",
    "no forward": "loads saves poll",
}


@pytest.mark.parametrize("beside", ["alone", "a load", "an earlier save"])
@pytest.mark.parametrize("kind", STEPS)
def test_a_save_waits_for_each_forward_before_it(rank, kind, beside):
    """Held jobs and the jobs of a request's end may come with a step that has no forward."""
    if beside == "an earlier save":
        rank.play(USUAL, blocks=[1], saves=[1], load=True)
    if "forward" not in STEPS[kind]:
        rank.play(USUAL, blocks=[2, 3])
    rank.play(STEPS[kind], blocks=[2, 3], saves=[2, 3], load=beside == "a load")
    rank.play(STEPS["no forward"])
    rank.run_forwards()
    assert [rank.stored(2), rank.stored(3)] == [[2], [3]]


def test_each_save_of_a_step_has_the_fence(rank):
    """The first job would hold the thread for the second job, unless the first job is cancelled."""
    rank.play(USUAL, blocks=[1], saves=[1])
    rank.play(USUAL, blocks=[2, 3], saves=[2, 3])
    rank.side.bind(StepPlan(namespace=rank.keys.agreement, cancelled=(2,)))
    rank.run_forwards()
    assert [rank.stored(2), rank.stored(3)] == [None, [3]]


def test_a_confirmed_save_still_waits_for_its_forward(rank):
    """A step's output can leave while a draft model still writes."""
    rank.play(USUAL, blocks=[1], saves=[1], confirms=False)
    rank.play(STEPS["no forward"], confirmed=(1,))
    rank.run_forwards()
    assert rank.stored(1) == [1]


def test_a_held_save_waits_for_its_verdict_and_is_reported_once(rank):
    rank.play(USUAL, blocks=[1, 2, 3], saves=[1, 2, 3], confirms=False)
    for _ in range(2):
        rank.play(STEPS["no forward"], confirmed=(2,), cancelled=(3,))
        rank.run_forwards()
    assert [rank.stored(1), rank.stored(2), rank.stored(3)] == [None, [2], None]
    assert sorted((report.job_id, report.result) for report in rank.heard) == [(2, Result.DONE), (3, Result.DROPPED)]


@pytest.mark.parametrize("end", ["unregister", "close"])
def test_a_held_save_is_dropped_when_its_memory_goes(rank, end):
    rank.play(USUAL, blocks=[1], saves=[1], confirms=False)
    getattr(rank.side, end)()
    assert [report.result for report in rank.collect().reports] == [Result.DROPPED]


BROKEN_STEPS = {
    "failed forward": "loads forward fails poll",
    "failure without a forward": "loads fails poll",
    "hook called again": "loads forward fails saves poll",
    "hook skipped": "loads forward poll",
}


@pytest.mark.parametrize("following", ["usual", "no forward"])
@pytest.mark.parametrize("kind", BROKEN_STEPS)
def test_a_step_that_does_not_end_well_saves_nothing_also_later(rank, kind, following):
    rank.play(USUAL, blocks=[1], saves=[1])
    rank.play(BROKEN_STEPS[kind], saves=[2])
    rank.play(STEPS[following])
    rank.run_forwards()
    assert [rank.stored(1), rank.stored(2)] == [[1], None]
    assert sorted((report.job_id, report.result) for report in rank.heard) == [(1, Result.DONE), (2, Result.DROPPED)]


@pytest.mark.parametrize("end", ["saves", "fails", "loads"], ids=["usual", "failed forward", "hook skipped"])
def test_only_a_finished_forward_gives_the_sample_that_lets_held_jobs_go(rank, end):
    rank.play(f"forward {end}", blocks=[1], samples=((0, 1),))
    rank.play("loads saves")
    (sample,) = rank.collect().samples
    assert [set(layer.values) for layer in sample.layers] == ([{1}] if end == "saves" else [])


@pytest.mark.parametrize(
    ("facts", "answer", "hit"),
    [
        ({"ranks": 2, "heads": 1}, 1, 8),
        ({"windows": (None, 6), "save_decode_cache": True}, 6, 16),
        ({"windows": (None, STATE), "unit": 1}, 3, 10),
    ],
    ids=["held job", "end of an answer", "tail"],
)
def test_an_engine_whose_threads_outrun_its_stream_saves_right_bytes(engines, facts, answer, hit):
    first, second = engines(**facts, depth=2), engines(**facts)

    def rests(rank):
        return rank.stream.is_awaited or rank.connector.rank_side.wait_idle(0.0)

    def is_idle_after_a_step():
        first.step(pace="rush")
        return not first.busy

    first.rest = lambda: wait_until(lambda: all(map(rests, first.ranks)), pause_s=0.001)
    request = first.add("a", range(100, 111), answer)
    wait_until(is_idle_after_a_step, pause_s=0.001)
    first.assert_right()
    assert second.serve("b", [*request.all_token_ids, 7]) == hit
    second.assert_outputs()
