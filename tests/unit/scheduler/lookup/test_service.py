"""Lookups: the longest run that every rank has, in few questions; whatever goes wrong is a miss in bounded time."""

import threading
from collections.abc import Callable, Iterator

import pytest

from kvledger.runtime import background
from kvledger.runtime.clock import running_time
from kvledger.runtime.times import SHARED_ANSWER_S
from kvledger.scheduler.lookup import service as service_module
from kvledger.scheduler.lookup.questions import Lookup
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S
from tests.support.lookups import HASHES, KEYS, Store
from tests.support.processes import wait_until
from tests.unit.scheduler.lookup.services import OPEN_S, TIMEOUT_S, make_service

FAULTS = {"exception": "exists RuntimeError", "code": "exists RPC_FAIL", "timeout": "lookup timed out"}


class World:
    """A lookup service (2 ranks, chunks of 2 blocks, a breaker that opens at the second failure), its store, its clock."""

    def __init__(self) -> None:
        self.clock = FakeClock(100.0)
        self.store = Store()
        self.service = make_service(self.store, self.clock, shards=2, chunk_blocks=2)

    def ask(self, hashes: list[bytes] = HASHES, epoch: str = "") -> tuple[Lookup, int | None]:
        """A new question and its answer."""
        lookup = self.service.ask(hashes, epoch)
        return lookup, self.service.result(lookup, HANG_S)

    def hang(self, hashes: list[bytes]) -> Lookup:
        """A new question. The store hangs in its call."""
        self.store.gate.close()
        lookup = self.service.ask(hashes, "")
        assert self.store.gate.reached.wait(HANG_S)
        return lookup

    def fail(self, how: str) -> None:
        """One lookup fails. After a timeout the store still hangs."""
        if how == "timeout":
            self.store.gate.close()
            lookup = self.service.ask(HASHES, "")
            assert self.service.result(lookup, 0.0) is None
            self.clock.now += TIMEOUT_S
            assert self.service.result(lookup, 0.0) == 0
            return
        self.store.answers[HASHES[0], 0] = RuntimeError("broke") if how == "exception" else -900
        assert self.ask()[1] == 0
        self.store.answers.clear()


@pytest.fixture
def world() -> Iterator[World]:
    world = World()
    yield world
    world.store.gate.open()
    world.service.close(HANG_S)
    assert not world.service.alive()


class TestAnswers:
    def test_all_that_was_asked_for(self, world):
        for _ in range(2):
            lookup, found = world.ask()
            assert (found, lookup.missed, lookup.failed) == (6, None, False)
        counters = world.service.counters
        assert (counters.asked, counters.answered, counters.keys) == (2, 2, 24)

    @pytest.mark.parametrize("miss", range(6))
    @pytest.mark.parametrize("rank", [0, 1])
    def test_the_blocks_before_the_first_that_some_rank_has_not(self, world, miss, rank):
        """Later chunks are not asked for."""
        world.store.answers = {(HASHES[miss], rank): 0, (HASHES[5], 0): 0}
        lookup, found = world.ask()
        assert (found, lookup.missed, lookup.failed) == (miss, HASHES[miss], False)
        assert world.store.chunks() == [HASHES[i : i + 2] for i in range(0, miss + 1, 2)]

    def test_of_an_odd_number_end_with_a_smaller_chunk(self, world):
        assert world.ask(HASHES[:3])[1] == 3
        assert world.store.chunks() == [HASHES[:2], HASHES[2:3]]

    def test_of_nothing_is_nothing(self, world):
        assert world.ask([])[1] == 0

    def test_of_many_that_wait_together_come_from_a_few_calls(self, world):
        """As many blocks a call as a long lookup has; the oldest lookup comes first."""
        world.store.answers = {(HASHES[3], 1): 0}
        world.hang(HASHES[:1])
        together = [world.service.ask(HASHES[first:last], "") for first, last in ((0, 1), (1, 2), (2, 6), (5, 6))]
        world.store.gate.open()
        assert [world.service.result(lookup, HANG_S) for lookup in together] == [1, 1, 1, 1]
        assert [lookup.missed for lookup in together] == [None, None, HASHES[3], None]
        assert world.store.chunks() == [HASHES[:1], HASHES[:2], HASHES[2:4], HASHES[5:]]

    def test_are_shared_by_lookups_that_wait_together_but_not_by_a_later_one_or_another_epoch(self, world):
        world.hang([b"x" * 32])
        together = [
            world.service.ask(names, epoch) for names, epoch in ((HASHES[:4], ""), (HASHES, ""), (HASHES[:2], "e"))
        ]
        world.store.gate.open()
        assert [world.service.result(lookup, HANG_S) for lookup in together] == [4, 6, 2]
        assert world.store.chunks()[1:] == [HASHES[:2], HASHES[2:4], HASHES[4:], HASHES[:2]]
        world.store.answers[HASHES[0], 0] = 0
        wait_until(lambda: world.service._thread.running is None)
        assert world.ask(HASHES[:2], "e")[1] == 0

    def test_are_about_every_ranks_key_of_the_asked_epoch(self, world):
        world.ask(HASHES[:1], "e1")
        names = [KEYS.object_key(shard=rank, name=HASHES[0], epoch="e1") for rank in (0, 1)]
        assert world.store.asked == [("exists", names)]


class TestFailures:
    def test_an_answer_that_is_a_code_ends_the_run_but_does_not_say_that_the_block_is_missing(self, world):
        world.store.answers = {(HASHES[3], 1): -900}
        lookup, found = world.ask()
        assert (found, lookup.missed, lookup.failed) == (3, None, True)
        assert (world.service.counters.failed, world.service.counters.answered) == (1, 0)
        assert len(world.store.asked) == 2

    @pytest.mark.parametrize("how", FAULTS)
    def test_in_a_row_open_the_breaker_and_lookups_are_misses_at_once_until_a_probe_works(self, world, how):
        counters, times = world.service.counters, 1 if how == "timeout" else 2
        for _ in range(times):
            world.fail(how)
        assert counters.refused == 0
        assert (world.service.snapshot()["faults"], world.service.snapshot()["breakers"]) == (
            {FAULTS[how]: times},
            {"lookup breaker opened": 1},
        )
        assert (counters.failed, counters.timed_out) == ((0, 1) if how == "timeout" else (2, 0))
        for later in (0.0, OPEN_S - 0.1):
            world.clock.now += later
            assert world.service.result(world.service.ask(HASHES, ""), 0.0) == 0
        assert counters.refused == 2
        assert len(world.store.asked) <= 2

        world.store.gate.open()
        world.clock.now += 0.1

        assert [world.ask()[1] for _ in range(3)] == [6, 6, 6]
        assert counters.refused == 2

    def test_an_answer_that_comes_while_its_timeout_is_noted_does_not_count_too(self, world, monkeypatch):
        service = world.service
        failed = service._health.failed

        def answer_first(*arguments, **options):
            world.store.gate.open()
            wait_until(lambda: service._thread.running is None)
            failed(*arguments, **options)

        monkeypatch.setattr(service._health, "failed", answer_first)
        lookup = world.hang(HASHES[:1])
        world.clock.now += TIMEOUT_S
        service.result(lookup, 0.0)
        assert (service.counters.timed_out, service.counters.answered) == (1, 0)

    def test_with_a_success_between_them_leave_the_breaker_closed(self, world, caplog):
        for _ in range(3):
            world.fail("exception")
            assert world.ask()[1] == 6
        assert "RuntimeError: broke" in caplog.text


class TestBounds:
    def test_a_result_is_waited_for_no_longer_than_asked(self, world, monkeypatch):
        world.store.gate.close()
        lookup = world.service.ask(HASHES, "")
        waits = []
        with monkeypatch.context() as patch:
            patch.setattr(service_module, "wait_running", lambda _wait, timeout_s: waits.append(timeout_s))
            assert [world.service.result(lookup, wait_s) for wait_s in (0.0, 0.05)] == [None, None]
        assert waits == [0.0, 0.05]
        world.store.gate.open()
        assert world.service.result(lookup, HANG_S) == 6

    def test_at_its_deadline_a_lookup_is_a_miss_for_good_and_counted_once(self, world):
        late = world.hang(HASHES)
        world.clock.now += TIMEOUT_S - 0.1
        assert world.service.result(late, 0.0) is None
        world.clock.now += 0.1
        assert world.service.result(late, 0.0) == 0
        world.store.gate.open()
        world.service.close(HANG_S)  # the store's answer has come by now
        assert world.service.counters.answered == 0, "nobody waited for it"
        assert world.service.result(late, 0.0) == 0
        assert world.service.counters.timed_out == 1

    def test_the_deadline_does_not_run_while_the_store_is_not_asked_and_nobody_waits(self, world):
        """A request's lookup may begin long before the request is scheduled, and queue behind others."""
        world.hang(HASHES[:1])
        early = world.service.ask(HASHES[1:2], "")
        world.clock.now += 2 * TIMEOUT_S
        assert world.service.result(early, 0.0) is None
        world.store.gate.open()
        assert world.service.result(early, HANG_S) == 1

    @pytest.mark.parametrize("why", ["late", "dropped"])
    def test_lookups_that_nobody_waits_for_any_more_are_not_asked(self, world, why):
        world.hang(HASHES[:1])
        unwanted = world.service.ask(HASHES[1:2], "")
        if why == "late":
            assert world.service.result(unwanted, 0.0) is None
            world.clock.now += TIMEOUT_S
        else:
            world.service.drop(unwanted)
        assert world.service.result(unwanted, 0.0) == 0
        world.clock.now += OPEN_S
        world.store.gate.open()
        assert world.ask(HASHES[2:3])[1] == 1
        assert world.store.chunks() == [HASHES[:1], HASHES[2:3]]

    def test_a_store_that_is_only_busy_with_others_has_not_failed(self, world):
        """Each call is slow, but shorter than the bound: the lookup offers what it has found, and the breaker stays closed."""
        answer: Callable[[list[str]], list[int]] = world.store.probe
        third, go_on = threading.Event(), threading.Event()

        def slowly(keys: list[str]) -> list[int]:
            world.clock.now += 0.6 * TIMEOUT_S
            if len(world.store.asked) == 2:
                third.set()
                assert go_on.wait(HANG_S)
            return answer(keys)

        world.store.probe = slowly
        late = world.service.ask(HASHES, "")
        assert third.wait(HANG_S)
        assert (world.service.result(late, 0.0), late.missed) == (4, None)
        world.service.ask(HASHES, "")
        assert (world.service.counters.timed_out, world.service.counters.refused) == (1, 0)
        go_on.set()

    def test_steady_answers_may_take_any_time_together_and_the_oldest_lookup_ends_first(self, world):
        answer, prompts = (
            world.store.probe,
            [[bytes([prompt, block]) * 16 for block in range(40)] for prompt in (100, 101)],
        )

        def steadily(keys: list[str]) -> list[int]:
            world.clock.now += 0.1 * TIMEOUT_S
            return answer(keys)

        world.hang(HASHES[:1])
        world.store.probe = steadily
        lookups = [world.service.ask(names, "") for names in prompts]
        assert [world.service.result(lookup, 0.0) for lookup in lookups] == [None, None]
        world.store.gate.open()
        wait_until(lambda: None not in [world.service.result(lookup, 0.0) for lookup in lookups], pause_s=0.0)
        assert [lookup.found for lookup in lookups] == [40, 40]
        assert [name for chunk in world.store.chunks()[1:] for name in chunk] == [*prompts[0], *prompts[1]]

    @pytest.mark.parametrize("timeout_s", [0.05, 600.0])
    def test_closing_waits_for_a_hung_store_no_longer_than_asked_or_than_vllm_grants(self, world, timeout_s):
        world.hang(HASHES)
        world.service.close(timeout_s)
        assert world.service.snapshot()["faults"] == {"still asking": 1}
        assert world.store.backend.closed_in == pytest.approx(0.1)
        assert world.service._thread._thread.daemon, "it must not keep the process from ending"


class TestAThreadThatDies:
    @pytest.fixture(autouse=True)
    def no_pause(self, monkeypatch):
        monkeypatch.setattr(background, "RESTART_PAUSE_S", 0.0)

    def test_answers_and_goes_on(self, world, caplog):
        world.store.answers[HASHES[0], 0] = SystemExit("out")
        assert world.ask()[1] == 0
        world.store.answers.clear()
        wait_until(world.service.alive)
        assert world.ask()[1] == 6
        assert world.service.snapshot()["faults"] == {"lookup thread died": 1}
        assert "SystemExit: out" in caplog.text

    def test_too_often_in_a_row_makes_waiting_and_later_lookups_misses_at_once(self, world, caplog):
        service, store = world.service, world.store
        store.answers[HASHES[0], 0] = SystemExit("out")
        for _ in range(background.RESTARTS):
            assert world.ask()[1] == 0
            wait_until(service.alive)
        store.gate.close()
        waiting = [service.ask(HASHES, "") for _ in range(3)]
        store.gate.open()
        assert [service.result(lookup, HANG_S / 2) for lookup in waiting] == [0, 0, 0]
        assert service._thread.join(HANG_S)

        assert [service.result(service.ask(HASHES, ""), 0.0) for _ in range(3)] == [0, 0, 0]

        assert len(store.asked) == background.RESTARTS + 1
        assert (service.counters.dead, service.counters.timed_out) == (background.RESTARTS + 3 + 3, 0)
        assert service.snapshot()["faults"]["lookup thread ended"] == 1
        assert sum("lookup thread ended" in line for line in caplog.messages) == 1


def test_a_hit_does_not_wait_for_its_lease_and_a_failed_lease_ends_the_calls() -> None:
    store = Store()
    store.can_probe = lambda: True
    store.probe = store.backend.probe  # only the lease meets the faults
    store.gate.close()
    store.answers[HASHES[0], 0] = OSError("the master has gone")
    service = make_service(store, running_time, chunk_blocks=2)
    assert service.result(service.ask(HASHES, ""), HANG_S / 2) == len(HASHES)
    store.gate.open()
    service.close(HANG_S)
    assert store.chunks() == [HASHES[:2]]


def test_in_a_burst_a_miss_costs_one_key_and_a_hit_keeps_its_length() -> None:
    store = Store()
    misses = [[bytes([request, block]) * 16 for block in range(32)] for request in range(100, 200)]
    store.answers = {(name, 0): 0 for names in misses for name in names}
    service = make_service(store, FakeClock(), chunk_blocks=64)
    store.gate.close()
    service.ask(HASHES[:1], "")
    assert store.gate.reached.wait(HANG_S)
    lookups = [service.ask(names, "") for names in [HASHES, *misses]]
    store.gate.open()
    found = [service.result(lookup, HANG_S) for lookup in lookups]
    service.close(HANG_S)
    assert found == [len(HASHES), *[0] * 100]
    assert [lookup.missed for lookup in lookups[1:]] == [names[0] for names in misses]
    assert (service.counters.calls, service.counters.keys) == (1 + 2, 1 + 100 + len(HASHES))


@pytest.mark.parametrize(("pause_s", "questions"), [(0.0, 1), (SHARED_ANSWER_S, 2)])
def test_an_answer_from_before_a_pause_is_not_shared(monkeypatch, pause_s, questions) -> None:
    """Two equal lookups wait behind another lookup. The pause comes during the call for the first of them."""
    store = Store()
    monkeypatch.setattr(service_module, "real_clock", lambda _: lambda: pause_s * (len(store.asked) > 1))
    service = make_service(store, FakeClock(), chunk_blocks=len(HASHES))
    store.gate.close()
    service.ask([b"else"], "")
    assert store.gate.reached.wait(HANG_S)
    _, second = service.ask(HASHES, ""), service.ask(HASHES, "")
    store.gate.open()
    assert service.result(second, HANG_S) == len(HASHES)
    service.close(HANG_S)
    assert store.chunks()[1:] == questions * [HASHES]
