"""Which requests of a queue get an early lookup."""

import itertools
import random

import pytest

from kvledger.scheduler.lookup import look_ahead, prefetches
from kvledger.scheduler.lookup.hit_state import HitState
from kvledger.scheduler.lookup.look_ahead import MOST_KEYS, MOST_REQUESTS, LookAhead, Reach

THIRD = MOST_KEYS // 3 + 1
"""Three lookups of so many blocks fill the reach."""


class Queue(LookAhead):
    def __init__(self, shards=1, prefetch_blocks=0):
        super().__init__(Reach(shards, prefetch_blocks))
        self._arrivals = itertools.count()
        self.sizes = {}
        self.started = set()

    def arrive(self, blocks, priority=0):
        state = HitState(None, order=(priority, next(self._arrivals)))
        self.sizes[state] = blocks
        self.add(state)
        return state

    def leave(self, state):
        self.remove(state)
        self.started.discard(state)
        del self.sizes[state]

    def looked_up(self):
        def start(state):
            assert state not in self.started
            if self.sizes[state] is not None:
                self.started.add(state)
            return self.sizes[state]

        self.advance(start, self.started.remove)
        return sorted(self.started, key=lambda state: state.order)


@pytest.mark.parametrize(
    ("blocks", "facts", "count"),
    [
        pytest.param(1, {}, MOST_REQUESTS, id="short prompts"),
        pytest.param(THIRD, {}, 3, id="long prompts"),
        pytest.param(THIRD, {"shards": 2}, 2, id="two ranks"),
        pytest.param(2 * MOST_KEYS, {}, 1, id="a prompt above the reach"),
        pytest.param(THIRD, {"prefetch_blocks": 5 * THIRD}, 5, id="as far as the prefetches' budget"),
        pytest.param(THIRD, {"prefetch_blocks": 1000 * THIRD}, prefetches.MOST_REQUESTS, id="as far as prefetches go"),
    ],
)
def test_only_the_head_of_a_long_queue_is_looked_up(blocks, facts, count):
    queue = Queue(**facts)
    states = [queue.arrive(blocks) for _ in range(2 * MOST_REQUESTS)]
    assert queue.looked_up() == states[:count]
    queue.leave(states[0])
    assert queue.looked_up() == states[1 : count + 1]


def test_a_request_that_needs_no_lookup_takes_no_room():
    queue = Queue()
    states = [queue.arrive(blocks) for blocks in [None] * MOST_REQUESTS + [1]]
    assert queue.looked_up() == states[-1:]


def test_an_urgent_request_pushes_out_only_as_many_requests_as_it_must():
    queue = Queue()
    states = [queue.arrive(THIRD, priority=1) for _ in range(5)]
    queue.looked_up()
    short = queue.arrive(1)
    assert queue.looked_up() == [short, *states[:3]]
    long = queue.arrive(2 * THIRD)
    assert queue.looked_up() == [short, long, states[0]]
    queue.leave(long)
    assert queue.looked_up() == [short, *states[:3]]


def test_requests_of_the_same_order_leave_one_by_one():
    queue = Queue()
    states = [HitState(None) for _ in range(6)]
    for state in states:
        queue.sizes[state] = THIRD
        queue.add(state)
    queue.looked_up()
    queue.leave(states[4])
    queue.leave(states[1])
    queue.leave(states[2])
    assert set(queue.looked_up()) == {states[0], states[3], states[5]}


@pytest.mark.parametrize("seed", range(5))
def test_the_lookups_are_always_those_of_the_shortest_head_that_fills_the_reach(monkeypatch, seed):
    monkeypatch.setattr(look_ahead, "MOST_REQUESTS", 6)
    draw, queue = random.Random(seed), Queue()
    for _ in range(200):
        for _ in range(draw.randrange(4)):
            queue.arrive(draw.choice([1, 1, THIRD // 2, THIRD]), draw.randrange(3))
        for state in draw.sample(list(queue.sizes), min(len(queue.sizes), draw.randrange(4))):
            queue.leave(state)
        head = []
        for state in sorted(queue.sizes, key=lambda state: state.order):
            if len(head) < 6 and sum(map(queue.sizes.get, head)) < MOST_KEYS:
                head.append(state)
        assert queue.looked_up() == head
