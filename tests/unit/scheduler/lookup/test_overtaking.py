"""The limits of a long prefill's wait, on a clock that the tests move. A token takes 60 µs, as for Llama 70B on eight GPUs."""

import pytest

from kvledger.scheduler.lookup.hit_state import HitState
from kvledger.scheduler.lookup.overtaking import Overtaking

LIMIT_S, LONG = 0.3, 32768


class Queue(Overtaking):
    def __init__(self):
        self.now = 0.0
        super().__init__(LIMIT_S, lambda: self.now, lambda: 60e-6)
        self.steps_in_flight = 2
        self.prefill = HitState(None, order=(1, 0.0))

    def hit(self, expected_s=0.01, tokens_to_compute=1024):
        state = HitState(None, order=(0, self.now))
        self.loads(state, tokens_to_compute, expected_s, None)
        return state

    def step(self, seconds):
        self.new_step()
        self.now += seconds


def test_an_endless_stream_of_more_urgent_hits_starves_no_prefill():
    queue = Queue()
    waits = []
    for _ in range(8):
        hit = queue.hit()
        waits.append(queue.holds_back(queue.prefill, LONG))
        queue.step(1 / 16)
        queue.has_loaded(hit)
    assert waits == [True] * 5 + [False] * 3


def test_a_long_step_in_flight_does_not_use_up_the_wait():
    queue = Queue()
    queue.hit()
    waits = []
    for seconds in (0.5, 0.5, 0.01, 0.01, 0.01):
        waits.append(queue.holds_back(queue.prefill, LONG))
        queue.step(seconds)
    assert waits == [True] * 4 + [False]


@pytest.mark.parametrize(
    ("hit", "tokens", "waits"),
    [
        ({}, 4096, True),
        ({}, 2048, False),
        ({"expected_s": 0.2}, LONG, True),
        ({"expected_s": 0.2}, 4096, False),
        ({"expected_s": LIMIT_S}, LONG, False),
        ({"tokens_to_compute": LONG}, LONG, False),
    ],
)
def test_a_prefill_waits_only_if_the_hit_gains_much_more_than_the_prefill_loses(hit, tokens, waits):
    queue = Queue()
    queue.hit(**hit)
    assert queue.holds_back(queue.prefill, tokens) == waits


def test_a_prefill_waits_for_the_last_moment_of_a_long_load():
    queue = Queue()
    queue.hit(expected_s=1.0)
    queue.step(0.8)
    assert queue.holds_back(queue.prefill, LONG)
