"""The store's memory loses a long prompt's last blocks. The master is real and has its default lease, on a simulated clock."""

import shutil
from contextlib import ExitStack, closing
from functools import partial
from unittest import mock

import pytest

from bench.connectors import on_store
from bench.engine import TimedConnector
from bench.replay import fleet
from bench.replay.arrival import Arrival
from bench.replay.background import watching
from bench.replay.clock import running_clock
from bench.replay.engine import ReplayEngine, Scaled, Tally
from bench.replay.models import MODELS
from kvledger.assembly import Parts
from kvledger.mooncake.master_http import read_metrics
from kvledger.times import LEASE_S
from tests.support.limits import HANG_S
from tests.support.programs import missing

STORE_BYTES = 16 << 20
HOLDS = int(0.835 * STORE_BYTES / 8192)
"""The blocks that are left after an eviction."""
SLACK = HOLDS // 12
"""One eviction and one segment."""


def document(number, share):
    return Arrival(0.0, [number << 20 | block for block in range(int(share * HOLDS))], output_tokens=0)


class World:
    def __init__(self, stack, **settings):
        self.clock = stack.enter_context(running_clock())
        stack.enter_context(mock.patch.object(TimedConnector, "parts", Parts(clock=self.clock)))
        cluster = fleet._start_master(stack, "kvledger", STORE_BYTES, self.clock)
        cluster.start_owner(shared=True, store_owners=1)
        stack.enter_context(on_store(cluster.master_address))
        self.http = f"127.0.0.1:{cluster.metrics_port}"
        settings = (
            fleet._settings(fleet.Case(side="kvledger", model="llama", blocks=0, engines=1), cluster.metrics_port, "")
            | settings
        )
        engine = ReplayEngine("kvledger", [document(0, 4)], Scaled(MODELS["llama"]), lambda _: None, **settings)
        self.engine = stack.enter_context(closing(engine))
        self.background = stack.enter_context(watching([engine], self.clock, cluster))

    def serve(self, prompt, *, step_s=0.0, pause_s=LEASE_S + 1, forget=True):
        """Returns the blocks that have hit."""
        tally = Tally()
        self.engine.serve([prompt], tally, partial(self._end_step, step_s))
        if forget:
            self.engine.forget()
        self.pause(pause_s)
        return tally.hits

    def _end_step(self, step_s, turn):
        self.pause(step_s if turn.tokens else 0.001)

    def pause(self, seconds):
        self.clock.advance(seconds)
        self.background.finish(self.engine)
        self.background.await_eviction()

    def calls(self):
        return read_metrics(self.http, HANG_S)["batch_exist_key_requests_total"]


@pytest.fixture
def start():
    if shutil.which("gcc") is None:
        missing("the master's simulated clock needs gcc")
    with ExitStack() as stack:
        yield partial(World, stack)


@pytest.mark.parametrize(
    ("step_s", "settings"),
    [(0, {}), (4, {}), (0, {"transfer_mode": "direct", "max_pinned_blocks": HOLDS})],
    ids=["fast", "slow", "direct"],
)
def test_a_prompt_that_is_larger_than_the_store_hits_as_far_as_the_store_holds_it(start, step_s, settings):
    """With slow steps, the save outlasts a lease."""
    world, prompt = start(**settings), document(1, 1.2)
    world.serve(prompt, step_s=step_s, pause_s=1)
    assert world.serve(prompt) >= HOLDS - SLACK
    assert world.serve(prompt) >= HOLDS - SLACK


@pytest.mark.parametrize("last_use", ["save", "load", "local hit"])
def test_a_newer_prompt_evicts_the_end_of_an_older_prompt(start, last_use):
    world, older = start(), document(1, 0.4)
    world.serve(older, forget=last_use != "local hit")
    if last_use != "save":
        assert world.serve(older) == len(older.blocks)
    world.serve(document(2, 0.8))
    assert world.serve(older) == pytest.approx(0.2 * HOLDS, abs=SLACK)


def test_the_next_turn_does_not_evict_its_conversation_although_that_is_the_oldest(start):
    world = start()
    for prompt in document(1, 0.2), document(1, 0.2), document(2, 0.75):  # the second request makes the recheck
        world.serve(prompt, forget=False)
    turn = document(1, 0.4)
    world.serve(turn)
    assert world.serve(turn) == len(turn.blocks)


def test_prompts_that_come_faster_than_leases_end_leave_room_for_the_newest_prompt(start):
    world = start()
    prompts = [document(number, 0.15) for number in range(14)]
    for prompt in prompts:
        world.serve(prompt, pause_s=0.1)
    assert world.serve(prompts[-1]) == len(prompts[-1].blocks)


def test_long_prompts_that_fill_the_store_keep_the_newest_prompt_out_only_until_their_leases_end(start):
    world = start()
    *older, newest = (document(number, 0.45) for number in range(4))
    for prompt in older:
        world.serve(prompt, pause_s=1.5)
    world.serve(newest)
    assert world.serve(newest) < len(newest.blocks)
    assert world.serve(newest) == len(newest.blocks)


def test_a_short_prompt_adds_no_call_and_a_long_prompt_one_for_each_segment(start):
    world = start()
    before = world.calls()
    world.serve(document(1, 0.02))
    of_short = world.calls() - before
    world.serve(document(2, 0.07))
    of_long = world.calls() - before - of_short
    assert of_short <= 2  # the lookup, and the rank's question before its put
    assert of_long == of_short + 2


def test_an_engine_that_cannot_start_the_renewals_still_saves_and_hits(start):
    world, prompt = start(), document(1, 0.6)
    side = world.engine.connector.scheduler_side
    tally = Tally()
    with mock.patch.object(
        side.store_order.renewals._rounds, "put", side_effect=RuntimeError("can't start new thread")
    ):
        for _ in range(2):
            world.engine.serve([prompt], tally)
            world.engine.forget()
    assert tally.hits == len(prompt.blocks)
    assert "bug in the renewal of long prompts" in side.snapshot()["faults"]
