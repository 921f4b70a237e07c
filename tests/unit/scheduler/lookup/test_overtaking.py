"""The limits of each wait, on a clock that the tests move. A token takes 60 µs, as for Llama 70B on eight GPUs."""

from types import SimpleNamespace

import pytest

from kvledger.scheduler.lookup.hit_state import HitState
from kvledger.scheduler.lookup.overtaking import Overtaking, Room
from kvledger.vllm_glue.engine import Engine, Facts
from tests.support.clock import FakeClock

LIMIT_S, LONG = 0.3, 32768


class Queue(Overtaking):
    def __init__(self, limit_s=LIMIT_S, loads_ahead=False):
        self.clock = FakeClock()
        super().__init__(limit_s, self.clock, lambda: 60e-6, Engine(Facts(steps_in_flight=2, loads_ahead=loads_ahead)))
        self.prefill = HitState(None, order=(1, 0.0))
        self.later = HitState(None, order=(0, 99.0))
        self.room = lambda: Room(places=2, blocks=100)

    def hit(self, expected_s=0.01, tokens_to_compute=1024):
        state = HitState(None, order=(0, self.clock.now))
        self.loads(state, 4096, tokens_to_compute, expected_s, None)
        return state

    def step(self, seconds):
        self.new_step()
        self.clock.now += seconds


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


def test_requests_pass_a_waiting_prefill_until_they_are_long_together_and_then_the_queue_stops():
    queue = Queue()
    queue.room = Room
    queue.hit()
    waits = []
    for _ in range(3):
        queue.step(0.0)
        assert not queue.has_no_place(queue.prefill)
        assert queue.holds_back(queue.prefill, LONG)
        assert not queue.is_stopped
        waits.append(queue.holds_back(queue.later, 1500))
    assert waits == [False, False, True]
    assert queue.is_stopped


@pytest.mark.parametrize(
    ("earlier", "blocks", "loads"),
    [
        (lambda queue: queue.hit(), 50, True),
        (lambda queue: queue.hit(), 51, False),
        (lambda queue: queue.loads(HitState(None), 16, 1, 0.01, "a disk"), 1, False),
        (lambda queue: queue.waits_for_lookup(HitState(None), 0.0), 1, False),
        (lambda queue: queue.waits_for_other_load(HitState(None), 16, 1), 1, False),
    ],
)
def test_a_hit_loads_without_a_place_only_into_spare_blocks_and_behind_loads_from_the_memory(earlier, blocks, loads):
    queue = Queue()
    queue.room = lambda: Room(1, 100, spare_blocks=50)
    earlier(queue)
    assert queue.may_load_without_place(blocks) == loads


@pytest.mark.parametrize(
    ("room", "loads_ahead", "stops"),
    [(Room(3, 100), False, False), (Room(2, 100), False, True), (Room(3, 99), False, True), (Room(3, 100), True, True)],
)
def test_a_waiting_prefill_keeps_its_place_and_its_blocks(room, loads_ahead, stops):
    queue = Queue(loads_ahead=loads_ahead)
    queue.room = lambda: room
    queue.hit()
    assert queue.holds_back(queue.prefill, LONG, 90)
    assert (queue.is_stopped or queue.has_no_place(queue.later) or queue.holds_back(queue.later, 1, 10)) == stops


@pytest.mark.parametrize(
    "wait",
    [
        lambda queue: queue.loads(HitState(None), 4096, 1, 0.01, None),
        lambda queue: queue.waits_for_lookup(HitState(None), 0.0),
        lambda queue: queue.waits_for_other_load(HitState(None), 4096, 1),
    ],
    ids=["load", "lookup", "other load"],
)
@pytest.mark.parametrize(
    ("limit_s", "loads_ahead", "stops"), [(LIMIT_S, False, True), (0, False, False), (LIMIT_S, True, False)]
)
def test_each_earlier_request_keeps_one_place(wait, limit_s, loads_ahead, stops):
    queue = Queue(limit_s, loads_ahead)
    wait(queue)
    assert not queue.has_no_place(queue.later)
    wait(queue)
    assert queue.has_no_place(queue.later) == stops


@pytest.mark.parametrize("has_own_load", [True, False])
def test_a_load_that_hangs_keeps_a_place_as_long_as_its_prefill_would_and_for_the_limit(has_own_load):
    queue = Queue()
    queue.room = lambda: Room(places=1)
    earlier = HitState(None)
    if has_own_load:
        queue.loads(earlier, 10_000, 1, 0.01, None)
    stops = []
    for _ in range(10):
        if not has_own_load:
            queue.waits_for_other_load(earlier, 10_000, 1)
        stops.append(queue.has_no_place(queue.later))
        queue.step(0.125)
    assert stops == [True] * 8 + [False] * 2


@pytest.mark.parametrize(("order", "stops"), [((-1, 100.0), True), ((0, 100.0), False), ((1, 0.0), False)])
def test_only_a_more_urgent_load_keeps_its_place_whatever_the_settings_are(order, stops):
    queue = Queue(limit_s=0, loads_ahead=True)
    queue.room = lambda: Room(places=1)
    queue.loads(HitState(None, order=order), 16, 1, 0.01, None)
    assert queue.has_no_place(queue.later) == stops


def test_a_load_of_a_later_request_keeps_no_place():
    queue = Queue()
    queue.room = lambda: Room(places=1)
    queue.loads(queue.later, 4096, 1, 0.01, None)
    assert not queue.has_no_place(HitState(None))


@pytest.mark.parametrize(("age_s", "stops"), [(0.25, True), (LIMIT_S, False)])
def test_nobody_passes_a_lookup_until_the_limit(age_s, stops):
    queue = Queue()
    queue.waits_for_lookup(HitState(None), -age_s)
    assert queue.holds_back(queue.later, 1) == stops


@pytest.mark.parametrize(("blocks", "stops"), [(40, False), (41, True)])
def test_a_request_passes_those_behind_a_load_if_it_leaves_them_their_blocks(blocks, stops):
    queue = Queue()
    for _ in range(2):
        queue.waits_for_other_load(HitState(None), 480, 30)
    assert queue.holds_back(queue.later, 1, blocks) == stops


def test_only_a_few_tokens_pass_a_request_behind_a_load_until_the_limit():
    queue, waiting = Queue(), HitState(None)
    stops = []
    for _ in range(7):
        queue.waits_for_other_load(waiting, LONG, 1)
        stops.append(queue.holds_back(queue.later, 1500))
        queue.step(1 / 16)
    assert stops == [False] * 2 + [True] * 3 + [False] * 2


def test_a_request_that_is_asked_twice_in_a_step_does_not_wait_for_itself():
    queue = Queue()
    queue.waits_for_lookup(queue.later, 0.0)
    queue.waits_for_other_load(queue.later, 1600, 100)
    assert not queue.has_no_place(queue.later)
    assert not queue.holds_back(queue.later, 1, 100)


@pytest.mark.parametrize(("tier", "waits"), [("slow", False), ("other", True), (None, True)])
def test_an_overdue_load_ends_the_waiting_only_for_the_hits_of_its_own_tier(tier, waits):
    queue = Queue()
    queue.loads(HitState(None), 4096, 1024, 0.01, "slow")
    for _ in range(4):
        queue.step(LIMIT_S)
    queue.loads(HitState(None), 4096, 1024, 0.01, tier)
    assert queue.holds_back(queue.prefill, LONG) == waits


def test_one_hit_that_gains_is_enough_for_a_prefill_to_wait():
    queue = Queue()
    for tokens in (LONG, 1024, LONG):
        queue.hit(tokens_to_compute=tokens)
    assert queue.holds_back(queue.prefill, LONG)


def test_one_load_from_a_tier_is_enough_to_keep_a_hit_without_a_place_waiting():
    queue = Queue()
    queue.room = lambda: Room(places=0, blocks=100, spare_blocks=50)
    allowed = []
    for tier in (None, "a disk", None):
        queue.loads(HitState(None), 16, 1, 0.01, tier)
        allowed.append(queue.may_load_without_place(1))
    assert allowed == [True, False, False]


@pytest.mark.parametrize(
    ("facts", "room"),
    [
        (Facts(), Room()),
        (Facts(has_queue=True), Room(3, 70, spare_blocks=20)),
        (Facts(has_queue=True, is_by_priority=True), Room(3, 70, spare_blocks=-31)),
    ],
)
def test_hits_without_a_place_leave_half_of_the_cache_free_and_with_priorities_all(facts, room):
    pool = SimpleNamespace(num_gpu_blocks=101, get_num_free_blocks=lambda: 70)
    engine = SimpleNamespace(facts=facts, pool=pool, free_places=lambda: 3)
    assert Overtaking(LIMIT_S, float, float, engine).room() == room
