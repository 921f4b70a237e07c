"""The estimate of saved computing time comes from steps that computed prompts."""

from types import SimpleNamespace
from typing import Any

import pytest

from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.observe.savings import Savings, TokenTime
from kvledger.protocol import Result
from tests.support.clock import FakeClock

Plain: Any = SimpleNamespace


def step(*tokens: int, drafts: int = 0) -> Any:
    return Plain(
        total_num_scheduled_tokens=sum(tokens),
        num_scheduled_tokens=dict(enumerate(tokens)),
        scheduled_spec_decode_tokens=dict.fromkeys(range(len(tokens)), (0,) * drafts),
    )


@pytest.mark.parametrize(
    ("steps", "seconds"),
    [
        pytest.param([(step(1000), 1)] * 2, None, id="too few steps"),
        pytest.param([(step(*[100] * 10), 1)] * 3, 0.001, id="a batch counts once"),
        pytest.param([(step(8000), 90), (step(1000), 1), (step(1000), 1)], 0.001, id="warm-up"),
        pytest.param([(step(200), 1)] * 5 + [(step(2000), 2)], 0.001, id="large steps weigh more"),
        pytest.param([(step(100), 1)] * 3, None, id="small steps"),
        pytest.param([(step(200, *[1] * 500), 1)] * 3, None, id="mostly decoding"),
        pytest.param([(step(*[5] * 100, drafts=4), 1)] * 3, None, id="speculative decoding"),
    ],
)
def test_the_time_of_a_prompt_token(steps, seconds):
    timer = TokenTime(1)
    for number, (output, took) in enumerate(steps):
        timer.begin(output, FakeClock(100 * number))
        timer.end(FakeClock(100 * number + took))
    assert timer.seconds == seconds


def test_a_step_in_flight_is_not_timed_while_it_waits():
    timer = TokenTime(2)
    timer.begin(step(1), FakeClock(0))
    for now in range(5):
        timer.begin(step(1000), FakeClock(now))
        timer.end(FakeClock(now + 1))
    assert timer.seconds == 0.001


def test_the_wait_for_a_decode_step_does_not_count_either():
    timer = TokenTime(2)
    for now in range(0, 30, 10):
        timer.begin(step(1), FakeClock(now))
        timer.begin(step(1000), FakeClock(now))
        timer.end(FakeClock(now + 5))
        timer.end(FakeClock(now + 6))
    assert timer.seconds == 0.001


@pytest.mark.parametrize(
    ("end", "saved"),
    [({}, 0.5), ({"result": Result.FAILED}, None), ({"current": False}, None), ({"abandoned": True}, None)],
)
def test_only_a_load_that_is_used_saves_time(end, saved):
    meter = Meter()
    meter.on = True
    savings = Savings(meter, Plain(prefix_cache_stats=None), Plain(seconds=0.001))
    savings.accept("a", 500, 100)
    savings.emit_load("a", 7)
    savings.settle(Plain(job=Plain(job_id=7), **{"result": Result.DONE, "current": True, "abandoned": False} | end))
    assert meter.take({}).get(metrics.COMPUTE_SAVED.series()) == saved


def test_a_hit_of_a_request_that_ends_in_its_first_step_is_told_before_the_engine_rests():
    meter = Meter(FakeClock())
    meter.on = True
    savings = Savings(meter, Plain(prefix_cache_stats=Plain(hits=32, preempted_hits=0)), TokenTime(1))
    assert meter.is_due(busy=False)
    savings.end_step()
    assert meter.is_due(busy=False)
    assert not meter.is_due(busy=False)
