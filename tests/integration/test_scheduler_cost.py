"""What a new prompt costs vLLM's scheduler and the lookup threads, against the in-tree connector. Nothing hits.

These tests count Python's bytecodes, and each step waits for its lookups and saves. So a busy host changes no result.
"""

import itertools
import re
import sys
import threading
from contextlib import ExitStack, closing

import pytest

from bench.connectors import by_default
from bench.engine import BenchEngine
from bench.harness import IN_TREE, KVLEDGER
from bench.prompts import prompt_of
from kvledger.observe import meter
from kvledger_conformance.engine.compat import Shape
from tests.support.limits import HANG_S
from tests.support.processes import wait_until

# Only SystemExit can end the in-tree connector's threads.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")

SHORT, LONG = 512, 32_768
SHAPE = Shape(num_blocks=8192, block_size=16, max_model_len=LONG + 16, max_num_seqs=256, max_num_batched_tokens=8192)
LOOKUP_THREAD = re.compile("kvledger-lookup|MooncakeLookupClient|process_request")
"""The in-tree connector asks the store from a thread of its first rank."""
PATIENT = {"lookup_wait_s": HANG_S, "lookup_timeout_s": HANG_S}


class Bytecodes:
    """Counts the bytecodes of the functions that `counted` has wrapped, and of new lookup threads."""

    def __init__(self):
        self.by_thread = {}

    def _trace(self, frame, _event, _argument):
        frame.f_trace_opcodes = True
        frame.f_trace_lines = False
        return self._count

    def _count(self, _frame, event, _argument):
        if event == "opcode":
            thread = threading.current_thread().name
            self.by_thread[thread] = self.by_thread.get(thread, 0) + 1
        return self._count

    def begin_thread(self, *_):
        sys.settrace(self._trace if LOOKUP_THREAD.search(threading.current_thread().name) else None)

    def counted(self, function):
        def call(*arguments):
            before = sys.gettrace()
            sys.settrace(self._trace)
            try:
                return function(*arguments)
            finally:
                sys.settrace(before)

        return call


class CountedEngine:
    """An engine with one of the two connectors, on a real store."""

    def __init__(self, stack, side):
        self._side = side
        self._numbers = itertools.count()
        self._bytecodes = Bytecodes()
        store = stack.enter_context(by_default(side, 256 << 20))
        stack.enter_context(store.environment())
        stack.callback(threading.settrace, threading.gettrace())
        threading.settrace(self._bytecodes.begin_thread)
        settings = store.settings | (PATIENT if side == KVLEDGER else {})
        self._engine = stack.enter_context(closing(BenchEngine(side, SHAPE, self._await_saves, **settings)))
        stack.enter_context(self._engine.as_rank())
        scheduler = self._engine.scheduler
        for name in ("add_request", "schedule", "update_from_output"):
            setattr(scheduler, name, self._bytecodes.counted(getattr(scheduler, name)))

    def _await_saves(self, _tokens=0):
        rank = self._engine.ranks[0]
        if self._side == IN_TREE:
            wait_until(lambda: not rank.connector_worker.kv_send_thread.request_queue.unfinished_tasks)
        else:  # a held save begins with the next step
            wait_until(lambda: (view := rank.rank_side.view()).lives.keys() <= view.held)

    def _step(self):
        self._engine.step()
        self._await_saves()

    def cost(self, prompts, tokens):
        """The bytecodes for each prompt, if one prompt arrives in each step."""
        self._bytecodes.by_thread.clear()
        for _ in range(prompts):
            self._engine.add(prompt_of(next(self._numbers), tokens))
            self._step()
        wait_until(lambda: not self._engine.scheduler.has_requests() or self._step())
        by_thread = self._bytecodes.by_thread.copy()
        assert any(map(LOOKUP_THREAD.search, by_thread)), "no lookup was counted; correct LOOKUP_THREAD"
        return sum(by_thread.values()) / prompts


@pytest.fixture(scope="module")
def costs():
    """By connector and by the prompt's length."""
    costs = {}
    for side in (KVLEDGER, IN_TREE):
        with ExitStack() as stack:
            # Metrics are sent once a second, so their share of a request would depend on the host's speed.
            stack.enter_context(pytest.MonkeyPatch.context()).setattr(meter, "INTERVAL_S", 3600.0)
            engine = CountedEngine(stack, side)
            engine.cost(3, SHORT)  # the first requests import modules and fill caches
            costs[side] = {SHORT: engine.cost(12, SHORT), LONG: engine.cost(1, LONG)}
    return costs


@pytest.mark.parametrize(("tokens", "most"), [(SHORT, 1.3), (LONG, 1.0)], ids=["short", "long"])
def test_a_prompt_costs_at_most_so_many_times_the_bytecodes_of_the_in_tree_connector(costs, tokens, most):
    ours, theirs = costs[KVLEDGER][tokens], costs[IN_TREE][tokens]
    print(f"{ours:,.0f} against {theirs:,.0f} bytecodes: {ours / theirs:.3f}")
    assert ours <= most * theirs
