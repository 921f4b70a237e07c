"""Hits: what the store adds to what core has itself."""

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from vllm import SamplingParams
from vllm.v1.request import Request

from harness.memory_store import MemoryStore
from kvledger.cache.groups import GroupPlan
from kvledger.errors import ProtocolError
from kvledger.identity.names import group_names
from kvledger.keys import Form
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.protocol import Kind, Report, Result, Settled
from kvledger.runtime.times import MISS_VALID_S
from kvledger.scheduler.lookup import look_ahead
from kvledger.scheduler.lookup.hit_state import HitState
from kvledger.scheduler.lookup.hits import Hits
from kvledger.scheduler.lookup.load_cost import LONGEST_PAUSE_S, SLOW_DISK, SLOW_IN_A_ROW, SLOW_STORE
from kvledger.scheduler.lookup.overtaking import Room
from kvledger.scheduler.lookup.questions import Place
from kvledger.scheduler.lookup.reasons import Reason
from kvledger.scheduler.lookup.request_lookups import ANSWER_VALID_S, RequestLookups
from kvledger.settings.config import Settings
from kvledger.tiers.disk.tier import DiskTier
from kvledger.vllm_glue import engine as glue
from tests.support.clock import FakeClock
from tests.support.contexts import make_context
from tests.support.dict_tier import DictTier
from tests.support.ledgers import OTHER, done, load, make_job, make_ledger, settle, store
from tests.support.limits import HANG_S
from tests.support.lookups import HASHES, KEYS, Store
from tests.support.old_store import JoinedStore
from tests.support.plans import full, make_plan, sliding
from tests.support.processes import wait_until
from tests.unit.scheduler.lookup.services import OPEN_S, TIMEOUT_S, make_service

BLOCK = 4
TABLE = (11, 12, 13, 14, 15, 16)
HIT, NO_HIT, LATER = (20, True), (0, False), (None, False)
WITH_TAILS = replace(make_plan(full(0, 8), sliding(1, 8, window=1), hash_block_size=4), tail_unit=4)


class Engine:
    """Two requests `a` and `b` with the same six hashes. `forgotten` has the names, the time and the missing names."""

    def __init__(
        self,
        plan: GroupPlan | None = None,
        *,
        asks: bool = True,
        folder: DiskTier | None = None,
        tiers: Sequence[DictTier] = (),
        shares_loads: bool = True,
        budget: int = 0,
        **settings: Any,
    ) -> None:
        self.clock, self.store, self.ledger, self.meter = FakeClock(100.0), Store(), make_ledger("other"), Meter()
        self.meter.on = True
        self.forgotten: list[tuple[Any, ...]] = []
        self.a, self.b = make_request("a"), make_request("b")
        self.service = make_service(self.store, self.clock, tiers=[folder] if folder else tiers)
        self.folder = folder
        self.state = cache(HitState)
        plan, settings = plan or make_plan(), {"lookup_wait_s": HANG_S, **settings}
        shared: Any = {"settings": Settings(**settings), "plan": plan, "ledger": self.ledger, "clock": self.clock}
        context = make_context(
            **shared, meter=self.meter, engine=glue.Engine(glue.Facts(has_prefix_cache=shares_loads))
        )
        context.observer.token_time = SimpleNamespace(seconds=0.01)
        self.lookups, self.groups = RequestLookups(context, self.service, budget), len(plan.groups)
        self.hits = Hits(context, self.lookups if asks else None, lambda *told: self.forgotten.append(told), budget)

    def match(self, request: Request, local: int = 0) -> tuple[int | None, bool]:
        tokens = self.hits.match(self.state(request), local, 0).tokens
        return tokens, bool(tokens)

    def accept(self, request: Request, tokens: int, table: tuple[int, ...] = TABLE, *, of_sibling: int = 0) -> Any:
        tables = [table[group :: self.groups] for group in range(self.groups)]
        accepted = self.hits.accept(self.state(request), tokens, {request.request_id: tables}.__getitem__)
        if accepted is None:
            request.num_computed_tokens = of_sibling
            self.hits.new_step()
        return accepted

    def await_answers(self) -> None:
        """The thread answers short lookups in their order."""
        assert self.service.result(self.service.ask([], ""), HANG_S) == 0

    def begin_load(self) -> None:
        assert self.match(self.a) == HIT
        self.hits.emitted(self.accept(self.a, 20), make_job(1, Kind.LOAD))

    def move_to_folder(self, *blocks: int) -> None:
        for block in blocks:
            self.store.answers[HASHES[block], 0] = 0
            (key,) = KEYS.form.keys(KEYS, [HASHES[block]], shard=0, epoch=self.ledger.epoch)
            self.folder.write(key, memoryview(b"kv"), 2)

    def load_slowly(self, tokens: int = 20) -> None:
        """Afterwards the tier of these loads counts as slow. They take longer than only a measured engine computes."""
        for job_id in range(1, SLOW_IN_A_ROW + 1):
            assert self.match(self.a) == (tokens, True)
            job = make_job(job_id, Kind.LOAD)
            self.hits.emitted(self.accept(self.a, tokens), job)
            self.hits.took(job_id, 0.5)
            self.hits.loaded(Settled(job=job, request_id="a", current=True, result=Result.DONE, bad=()))
        self.meter.take({})

    def reason(self, request: Request, local: int = 0, accepted: int = 0) -> Reason:
        return self.hits.match(self.state(request), local, accepted).reason

    def end_load(self, *bad: int, current: bool = True, job_id: int = 1, **fields: Any) -> None:
        job, result = make_job(job_id, Kind.LOAD, **fields), Result.FAILED if bad else Result.DONE
        self.hits.loaded(Settled(job=job, request_id="a", result=result, bad=bad, current=current))


@pytest.fixture
def make() -> Iterator[Callable[..., Engine]]:
    made: list[Engine] = []

    def make_engine(*plan: GroupPlan, **settings: Any) -> Engine:
        made.append(Engine(*plan, **settings))
        return made[-1]

    yield make_engine
    for engine in made:
        engine.store.gate.open()
        engine.service.close(HANG_S)


@pytest.fixture
def folder(tmp_path) -> DiskTier:
    made = DiskTier(tmp_path, 1 << 30)
    made.open()
    return made


def make_request(name: str) -> Request:
    tokens = list(range(len(HASHES) * BLOCK))
    return Request(
        name, tokens, SamplingParams(max_tokens=1), None, block_hasher=lambda r: HASHES[len(r.block_hashes) :]
    )


@pytest.mark.parametrize(("local", "added"), [(0, 20), (8, 12), (20, 0), (7, 0), (9, 0)])
def test_a_hit_follows_upon_whole_blocks_of_core(make, local, added):
    """vLLM's own hit ends within a block if vLLM has a recurrent state there. The store adds nothing to such a hit."""
    e = make()
    assert e.match(e.a, local) == (added, added > 0)
    assert bool(e.hits.waiting()) == (added > 0)


@pytest.mark.parametrize("end", [lambda e: e.accept(e.a, 0), lambda e: e.hits.reset()], ids=["admitted", "reset"])
def test_a_lookup_that_nobody_needs_any_more_ends(make, end):
    e = make(lookup_wait_s=0.0)
    e.store.gate.close()
    assert e.match(e.a) == LATER
    lookup = e.state(e.a).lookup.lookup
    end(e)
    assert lookup.done
    e.store.gate.open()


@pytest.mark.parametrize(("most_requests", "stops"), [(2, False), (1, True)])
def test_the_queue_stops_when_enough_requests_wait_for_their_lookups(make, monkeypatch, most_requests, stops):
    monkeypatch.setattr(look_ahead, "MOST_REQUESTS", most_requests)
    e = make(lookup_wait_s=0.0)
    e.store.gate.close()
    assert e.hits.match(e.state(e.a), 0, 0) == (None, Reason.NO_ANSWER, stops)


def test_only_the_block_that_the_store_lacks_is_told_to_be_gone(make):
    """The hit ends before it, at a block of the other group that the store may have."""
    plan = make_plan(full(), sliding())
    e, names = make(plan), group_names(plan, HASHES)
    e.store.answers[names[9], 0] = 0
    assert e.match(e.a, 4) == (12, True)
    assert e.forgotten == [([*names[8:], names[3]], 100.0, [names[9]])]


@pytest.mark.parametrize(("answer", "rest"), [(0, "miss"), (-900, "no_answer")])
def test_an_answer_is_counted_once(make, answer, rest):
    e = make()
    e.store.answers[HASHES[2], 0] = answer
    assert e.match(e.a) == e.match(e.a) == (8, True)
    e.accept(e.a, 8)
    counts = {"hit": 8, "declined": 0, rest: 12}
    assert e.meter.take({}) == {metrics.LOOKUP_TOKENS.series(result): count for result, count in counts.items()}


def test_a_stored_block_that_the_store_lost_is_forgotten_although_vllm_has_the_block(make):
    e = make()
    settle(e.ledger, done(store(e.ledger, "other", 5, hashes=HASHES)))
    e.store.answers[HASHES[2], 0] = 0
    assert e.match(e.a, 20) == NO_HIT
    assert e.forgotten == [(HASHES[2:], 100.0, [HASHES[2]])]


def test_a_stored_block_behind_the_hit_of_vllm_is_not_rechecked(make):
    e = make()
    settle(e.ledger, done(store(e.ledger, "other", 5, hashes=HASHES)))
    e.store.answers[HASHES[4], 0] = 0
    assert e.match(e.a, 8) == (8, True)
    assert e.forgotten == [(HASHES[4:], 100.0, [HASHES[4]])]


@pytest.mark.parametrize(("windows", "before", "after"), [(False, 0, 20), (False, 24, 24), (True, 0, 0)])
def test_vllm_is_told_to_keep_the_window_where_the_store_has_only_full_attention(make, windows, before, after):
    plan = make_plan(full(), sliding())
    e = make(plan)
    if not windows:
        e.store.answers |= {(name, 0): 0 for name in group_names(plan, HASHES)[1::2]}
    e.a.shared_prefix_boundary = before
    e.match(e.a, 4)
    assert e.a.shared_prefix_boundary == after


def test_bad_blocks_and_blocks_of_format_1_are_forgotten_at_the_end_of_their_load(make):
    e, job = make(), make_job(1, Kind.LOAD, forms=(Form(1), Form()))
    e.match(e.a)
    e.hits.emitted(e.accept(e.a, 8), job)
    e.clock.now = 101.0
    e.end_load(1, forms=job.forms)
    assert e.forgotten == [([b"b"], 101.0, [b"b"]), ([b"a"], 101.0, ())]


def test_a_lookup_begins_with_the_next_step_and_the_request_waits_for_the_answer(make):
    e = make(lookup_wait_s=0.0)
    e.store.gate.close()
    e.hits.arrived(e.state(e.a))
    e.hits.new_step()
    assert e.hits.waiting() == {"a"}
    assert e.match(e.a) == LATER
    e.hits.ended(e.state(e.a))
    assert not e.hits.waiting()


def test_an_engine_without_lookups_offers_nothing(make):
    e = make(asks=False)
    assert (e.hits.may_hit(e.a), make().hits.may_hit(e.a)) == (False, True)
    assert (e.match(e.a), e.accept(e.a, 0), e.hits.waiting(), e.hits.declined) == (NO_HIT, None, frozenset(), 0)
    with pytest.raises(ProtocolError, match="'a'") as refusal:
        e.accept(e.a, 1)
    assert refusal.value.action == "EmitLoad"


@pytest.mark.parametrize(("found", "least", "answer"), [(0, 0, NO_HIT), (1, 5, NO_HIT), (1, 4, (4, True))])
def test_short_hits_are_not_offered_and_unused_hits_are_counted(make, found, least, answer):
    e = make(min_load_tokens=least)
    e.store.answers[HASHES[found], 0] = 0
    for request in (e.a, e.b):
        assert (e.match(request), e.accept(request, 0)) == (answer, None)
    assert e.hits.declined == 2 * found


@pytest.mark.parametrize(
    ("least", "of_sibling", "requests", "tokens"), [(0, 20, 0, 0), (99, 23, 0, 0), (99, 19, 1, 1), (0, 8, 1, 0)]
)
def test_tokens_that_another_connector_delivers_do_not_count_as_declined(make, least, of_sibling, requests, tokens):
    e = make(min_load_tokens=least)
    e.match(e.a)
    e.accept(e.a, 0, of_sibling=of_sibling)
    assert e.hits.declined == requests
    assert e.meter.take({}).get(metrics.LOOKUP_TOKENS.series("declined"), 0) == tokens


def test_the_limit_counts_open_loads_and_the_loads_of_this_step(make):
    e = make(max_loads_in_flight=2)
    load(e.ledger, "other")
    assert [e.hits.match(e.state(e.a), 0, accepted).tokens for accepted in (0, 1)] == [20, 0]


@pytest.mark.parametrize(
    ("rank_s", "declines", "answer"), [((0.1, 0.1), True, HIT), ((3, 0.1), True, NO_HIT), ((3, 3), False, HIT)]
)
def test_a_hit_is_declined_by_the_time_of_the_slowest_rank_and_not_by_the_wait(make, rank_s, declines, answer):
    e = make(decline_slow_loads=declines)
    for job_id in range(1, SLOW_IN_A_ROW + 1):
        assert e.match(e.a) == HIT
        job = make_job(job_id, Kind.LOAD)
        e.hits.emitted(e.accept(e.a, 20), job)
        e.clock.now += 9  # the steps of other requests
        for seconds in rank_s:
            e.hits.took(job_id, seconds)
        e.hits.loaded(Settled(job=job, request_id="a", current=True, result=Result.DONE, bad=()))
    assert e.match(e.b) == answer
    e.accept(e.b, answer[0])
    counted = e.meter.take({})
    assert counted[metrics.LOOKUP_TOKENS.series("hit")] == 20 * SLOW_IN_A_ROW + answer[0]
    assert counted[metrics.LOOKUP_TOKENS.series("declined")] == 20 - answer[0]


@pytest.mark.parametrize(
    ("found", "forms"),
    [({}, ()), ({3: Form(1)}, (Form(), Form(1))), ({1: Form(1, 2), 2: Form(2, 4)}, (Form(2, 4), Form()))],
)
def test_a_load_has_the_accepted_blocks_that_vllm_allocated(make, found, forms):
    e = make()
    e.lookups.result(e.state(e.a), HASHES, 1, 20).lookup.places = {HASHES[i]: Place(form) for i, form in found.items()}
    accepted = e.accept(e.a, 12, (11, 0, 13, 14, 15))
    assert accepted[:7] == (e.a, 12, 1, [2, 3], (13, 14), tuple(HASHES[2:4]), forms)
    assert (accepted.on_disk, tuple(accepted.tiers)) == (0, ())


@pytest.mark.parametrize(("tokens", "on_disk"), [(8, 4), (12, None)])
def test_the_tier_of_a_load_is_unknown_only_if_it_has_a_block_of_unknown_tier(make, tokens, on_disk):
    e = make()
    places = {HASHES[1]: Place(on_ssd_tier=True), HASHES[2]: Place(on_ssd_tier=None)}
    e.lookups.result(e.state(e.a), HASHES, 0, 20).lookup.places = places
    assert e.accept(e.a, tokens).on_disk == on_disk


def test_a_tail_is_loaded_and_is_no_whole_block(make):
    e = make(WITH_TAILS)
    assert e.match(e.a) == HIT
    accepted = e.accept(e.a, 20)
    assert (accepted.indices, accepted.blocks, e.forgotten) == ([0, 1, 2, 3], TABLE, [])


def test_a_hit_that_vllm_cuts_short_loads_the_tail_at_its_new_end(make):
    e = make(WITH_TAILS)
    e.match(e.a)
    assert e.accept(e.a, 12).names[2:] == (HASHES[2] + b"\0", HASHES[2] + b"\1")


@pytest.mark.parametrize(("tokens", "blocks", "on_disk"), [(1, (11,), 1), (7, (11, 12), 3)])
def test_without_tails_a_hit_that_vllm_cuts_short_loads_its_last_block_whole(make, folder, tokens, blocks, on_disk):
    e = make(folder=folder)
    e.move_to_folder(0)
    e.match(e.a)
    accepted = e.accept(e.a, tokens)
    e.hits.new_step()
    assert (accepted.blocks, accepted.on_disk, e.hits.declined) == (blocks, on_disk, 0)


def test_an_engine_without_lookups_keeps_no_admitted_request(make):
    e = make(WITH_TAILS, asks=False)
    references = sys.getrefcount(e.a)
    e.hits.accept(HitState(e.a), 0, lambda _: [])
    e.hits.new_step()
    kept = sys.getrefcount(e.a) - references
    assert kept == 0


def test_a_missing_tail_is_no_hit(make):
    e, tail = make(WITH_TAILS), [HASHES[4] + bytes([group]) for group in (0, 1)]
    e.store.answers[tail[1], 0] = 0
    del e.a.block_hashes[5:]  # the prompt ends within its third block
    assert (e.match(e.a, 16), e.forgotten) == (NO_HIT, [])
    assert e.reason(e.a, 16) == Reason.NOT_STORED


@pytest.mark.parametrize("end", [Engine.end_load, lambda e: e.hits.ended(e.state(e.a)), lambda e: e.hits.reset()])
def test_a_request_waits_until_the_load_of_the_same_blocks_is_over(make, end):
    e = make()
    e.begin_load()
    e.end_load(current=False, job_id=7)
    assert e.match(e.b) == LATER
    end(e)
    assert e.match(e.b) == HIT


def test_each_wait_for_another_load_has_its_own_limit(make):
    e = make(shared_load_wait_s=1.0)
    e.begin_load()
    for _ in range(2):
        assert e.match(e.b) == LATER
        e.clock.now += 1
        assert e.match(e.b) == HIT
        e.accept(e.b, 0)


@pytest.mark.parametrize(("current", "waiting"), [(True, set()), (False, {"b"})])
def test_after_a_failed_load_no_earlier_answer_counts(make, current, waiting):
    e = make()
    e.match(e.b)
    e.end_load(1, current=current)
    assert e.hits.waiting() == waiting
    e.hits.reset()
    assert not e.hits.waiting()


def test_a_slow_recheck_is_asked_once_and_its_answer_counts_in_a_later_step(make):
    e = make(lookup_wait_s=0.0)
    settle(e.ledger, done(store(e.ledger, "other", 5, hashes=HASHES)))
    e.store.answers[HASHES[2], 0] = 0
    e.store.gate.close()
    for _ in range(3):
        assert e.match(e.a, 20) == NO_HIT
        e.hits.new_step()
    assert (e.service.counters.asked, e.forgotten) == (1, [])
    e.store.gate.open()
    e.await_answers()
    e.hits.new_step()
    assert e.forgotten == [(HASHES[2:], 100.0, [HASHES[2]])]


def test_a_lookup_times_out_even_if_the_timeout_is_longer_than_an_answer_is_valid(make):
    e = make(lookup_wait_s=0.0)
    e.store.gate.close()
    for _ in range(int(TIMEOUT_S)):
        assert e.match(e.a) == LATER
        e.clock.now += 1
    assert (e.match(e.a), e.service.counters.asked) == (NO_HIT, 1)


def test_an_answer_is_valid_from_its_arrival_on(make):
    e = make(lookup_wait_s=0.0)
    e.store.gate.close()
    assert e.match(e.a) == LATER
    e.clock.now += 2 * ANSWER_VALID_S
    e.store.gate.open()
    e.await_answers()
    assert e.match(e.a) == HIT
    e.store.gate.close()
    e.clock.now += ANSWER_VALID_S
    assert e.match(e.a) == LATER


@pytest.mark.parametrize("lookup_async", [True, False])
def test_after_the_first_timeout_no_request_waits_for_a_frozen_store(make, lookup_async):
    """Not the request that already waits, not a new request, and not the request whose lookup is a probe."""
    e = make(lookup_wait_s=0.0, lookup_async=lookup_async)
    e.store.gate.close()
    e.hits.arrived(e.state(e.a))
    e.hits.new_step()
    assert e.store.gate.reached.wait(HANG_S)
    e.clock.now += TIMEOUT_S
    e.hits.arrived(e.state(e.b))
    e.hits.new_step()
    assert (e.match(e.a), e.match(e.b)) == (NO_HIT, NO_HIT)
    for name in "cde":
        assert e.match(make_request(name)) == NO_HIT
        e.clock.now += OPEN_S
    assert (e.service.counters.timed_out, e.service.counters.refused) == (1, 4)
    e.store.gate.open()
    wait_until(lambda: "lookup breaker closed" in e.service.snapshot()["breakers"])
    late = make_request("late")
    wait_until(lambda: e.match(late) == HIT)


def test_a_load_names_the_blocks_that_come_from_the_folder(make, folder):
    e = make(folder=folder)
    e.move_to_folder(2, 4)
    assert e.match(e.a, 4) == (16, True)
    accepted = e.accept(e.a, 16)
    assert (tuple(accepted.tiers), accepted.on_disk, accepted.forms) == ((1, 3), 8, ())


@pytest.mark.parametrize(("least", "answer"), [(0, (16, True)), (20, NO_HIT)])
def test_with_a_slow_disk_a_request_loads_what_the_memory_has(make, folder, caplog, least, answer):
    e = make(folder=folder, min_load_tokens=least, max_loads_in_flight=1)
    e.move_to_folder(4)
    e.load_slowly()
    assert e.match(e.b) == answer
    assert SLOW_DISK in caplog.text
    assert e.reason(e.b) == (Reason.TOO_SHORT if least else Reason.DISK_TOO_SLOW)


@pytest.mark.parametrize(("least", "hit"), [(0, 8), (12, 0)])
def test_with_a_slow_disk_each_token_is_counted_once(make, folder, least, hit):
    """Block 2 is in the folder, block 3 is in memory behind it, and block 4 is nowhere."""
    e = make(folder=folder, min_load_tokens=least)
    e.move_to_folder(2)
    e.store.answers[HASHES[4], 0] = 0
    e.load_slowly(16)
    assert e.match(e.b)[0] == hit
    e.accept(e.b, hit)
    counts = {"hit": hit, "declined": 16 - hit, "miss": 4}
    assert e.meter.take({}) == {metrics.LOOKUP_TOKENS.series(result): count for result, count in counts.items()}


def test_slow_loads_from_memory_do_not_stop_hits_from_the_folder(make, folder):
    e = make(folder=folder)
    e.load_slowly()
    assert (e.match(e.b), e.reason(e.b)) == (NO_HIT, Reason.TOO_SLOW)
    e.move_to_folder(4)
    assert e.match(make_request("c")) == HIT


@pytest.mark.parametrize(
    ("answer", "local", "accepted", "settings", "reason"),
    [
        (1, 0, 0, {}, Reason.FULL_HIT),
        (1, 8, 0, {}, Reason.FULL_HIT),
        (1, 20, 0, {}, Reason.FULL_HIT),
        (0, 0, 0, {}, Reason.NOT_STORED),
        (0, 8, 0, {}, Reason.NOT_STORED),
        (0, 16, 0, {}, Reason.NOT_STORED),
        (-900, 0, 0, {}, Reason.NO_ANSWER),
        (1, 7, 0, {}, Reason.WITHIN_BLOCK),
        (1, 0, 1, {"max_loads_in_flight": 1}, Reason.TOO_MANY_LOADS),
        (1, 0, 0, {"min_load_tokens": 21}, Reason.TOO_SHORT),
        (1, 0, 0, {"asks": False}, Reason.LOADS_OFF),
    ],
)
def test_the_reason_says_why_a_hit_ends(make, answer, local, accepted, settings, reason):
    """`answer` is the store's answer for the last block that may hit."""
    e = make(**settings)
    e.store.answers[HASHES[4], 0] = answer
    assert e.reason(e.a, local, accepted) == reason


def test_a_slow_hit_of_just_min_load_tokens_is_not_called_too_short(make):
    e = make(min_load_tokens=20)
    e.load_slowly()
    assert e.reason(e.b) == Reason.TOO_SLOW


def test_the_reason_names_a_missing_window_and_a_request_that_forbids_loads(make):
    plan = make_plan(full(), sliding())
    e = make(plan)
    e.store.answers |= {(name, 0): 0 for name in group_names(plan, HASHES)[1::2]}
    e.b.kv_transfer_params = {"kvledger": {"load": False}}
    assert (e.reason(e.a), e.reason(e.b)) == (Reason.NO_STATE, Reason.REQUEST_OPTION)
    assert e.match(e.b) == NO_HIT


def test_only_a_finished_lookup_has_a_time(make):
    e = make(lookup_wait_s=0.0)
    assert e.state(e.a).lookup_s == 0
    e.store.gate.close()
    assert (e.reason(e.a), e.state(e.a).lookup_s) == (Reason.NO_ANSWER, 0)
    e.clock.now += 0.25
    e.store.gate.open()
    e.await_answers()
    assert e.state(e.a).lookup_s == 0.25


@pytest.mark.parametrize(("local", "answer", "waits"), [(20, NO_HIT, 0), (0, LATER, 1)], ids=["recheck", "lookup"])
def test_no_step_waits_for_a_recheck_and_only_one_step_for_a_lookup(make, local, answer, waits):
    e = make(lookup_wait_s=Settings().lookup_wait_s)
    settle(e.ledger, done(store(e.ledger, "other", 5, hashes=HASHES)))
    e.store.gate.close()
    result, allowed = e.service.result, []
    e.service.result = lambda lookup, wait_s: allowed.append(wait_s > 0) or result(lookup, wait_s)
    for _ in range(3):
        assert e.match(e.a, local) == answer
        e.hits.new_step()
    e.store.gate.open()
    assert (e.service.counters.asked, sum(allowed)) == (1, waits)


@pytest.mark.parametrize(
    ("steps_in_flight", "tokens", "token_s", "wait_s", "allowed_s"),
    [
        pytest.param(2, 8192, 1e-4, 0.01, 0.05, id="a long step"),
        pytest.param(2, 8000, 5e-6, 0.01, 0.02, id="half of a fast GPU's step"),
        pytest.param(2, 8192, 1e-7, 0.01, 0.01, id="never less than the setting"),
        pytest.param(2, 4096, 1e-4, 0.01, 0.01, id="a short step"),
        pytest.param(1, 8192, 1e-4, 0.01, 0.01, id="no step in flight"),
        pytest.param(2, 8192, 1e-4, 0.0, 0.0, id="no wait at all"),
    ],
)
def test_a_step_waits_longer_for_lookups_while_the_gpu_is_busy(
    *, make, steps_in_flight, tokens, token_s, wait_s, allowed_s
):
    e = make(lookup_wait_s=wait_s)
    e.hits._engine.facts = glue.Facts(steps_in_flight=steps_in_flight)
    e.hits.overtaking._token_s = lambda: token_s
    e.service.result = Mock(return_value=None)
    e.hits.new_step(tokens)
    assert e.match(e.a) == LATER
    assert e.service.result.call_args.args[1] == pytest.approx(allowed_s)


def test_the_lookup_of_a_session_goes_on_while_vllm_makes_its_hashes_again(make):
    e = make(make_plan(full(), sliding()), lookup_wait_s=0.0)
    e.a.resumable = True
    e.store.gate.close()
    assert e.match(e.a) == LATER
    e.a.block_hashes.clear()
    e.store.gate.open()
    e.await_answers()
    e.a.block_hashes.extend(HASHES)
    assert e.match(e.a) == HIT


@pytest.mark.parametrize(("answer", "may_hit"), [(1, True), (0, False)])
def test_a_new_request_may_hit_unless_its_lookup_finds_nothing(make, answer, may_hit):
    e = make()
    e.store.answers[HASHES[0], 0] = answer
    e.hits.arrived(e.state(e.a))
    assert e.hits.may_hit(e.a, e.state(e.a)) == may_hit


def test_a_request_that_forbids_loads_still_notices_a_lost_block(make):
    e = make()
    settle(e.ledger, done(store(e.ledger, "other", 5, hashes=HASHES)))
    e.store.answers[HASHES[2], 0] = 0
    e.a.kv_transfer_params = {"kvledger": {"load": False}}
    assert (e.hits.may_hit(e.a), e.match(e.a)) == (False, NO_HIT)
    assert e.forgotten == [(HASHES[2:], 100.0, [HASHES[2]])]


def test_a_request_whose_load_has_failed_gets_no_recheck(make):
    e = make()
    settle(e.ledger, done(store(e.ledger, "other", 5, hashes=HASHES)))
    e.ledger.begin_generation("a")
    job = load(e.ledger, "a", **OTHER)
    settle(e.ledger, Report(job_id=job.job_id, ranks=(0,), result=Result.FAILED, bad=(0,)))
    assert (e.reason(e.a), e.service.counters.asked) == (Reason.LOAD_FAILED, 0)


@pytest.mark.parametrize("local", [8, 20], ids=["by a lookup", "by a recheck"])
def test_after_the_miss_of_a_stored_block_a_prompt_is_rechecked_again(make, local):
    e = make()
    settle(e.ledger, done(store(e.ledger, "other", 5, hashes=HASHES)))
    e.store.answers[HASHES[4], 0] = 0
    e.match(e.a, local)
    e.store.answers[HASHES[0], 0] = 0
    e.match(e.b, local)
    assert (HASHES, 100.0, [HASHES[0]]) in e.forgotten


def test_after_saves_of_more_than_half_the_cache_a_prompt_is_rechecked_again(make):
    e = make()
    job = store(e.ledger, "other", 5, hashes=HASHES)
    settle(e.ledger, done(job))
    e.match(e.a, 20)
    e.hits.saved(job)
    e.match(e.b, 20)
    assert e.service.counters.asked == 2


def test_a_tail_in_the_cache_of_vllm_is_rechecked_after_the_admission(make):
    e = make(WITH_TAILS)
    tail = HASHES[4] + b"\1"
    settle(e.ledger, done(store(e.ledger, "other", 1, hashes=[tail])))
    e.store.answers[tail, 0] = 0
    e.accept(e.a, 0, of_sibling=20)
    assert e.forgotten == [([tail], 100.0, [tail])]


@pytest.mark.parametrize(("in_folder", "blocks"), [((), 0), ((4,), 1)])
def test_a_load_is_judged_by_the_disk_if_it_reads_any_block_there(make, folder, in_folder, blocks):
    e = make(folder=folder)
    old = JoinedStore(MemoryStore())
    places = {HASHES[0]: Place(tier=old)} | {HASHES[block]: Place(tier=folder) for block in in_folder}
    e.lookups.result(e.state(e.a), HASHES, 0, 20).lookup.places = places
    loads = spy(e.hits.overtaking, "loads")
    assert e.accept(e.a, 20).on_disk == blocks * BLOCK
    loads.assert_called_once_with(e.state(e.a), 20, 4, math.inf, folder if in_folder else old)


@pytest.mark.parametrize("in_tier", [(), (4,)], ids=["own store", "another store"])
def test_the_disk_is_not_blamed_for_a_slow_store(make, folder, caplog, in_tier):
    folder.is_disk = False
    e = make(folder=folder)
    e.move_to_folder(*in_tier)
    e.load_slowly()
    assert e.reason(e.b) == Reason.TOO_SLOW
    assert SLOW_STORE in caplog.text


class TestAMissThatHasWaited:
    @pytest.fixture
    def waited(self, make):
        """Makes an engine whose request `a` has found two blocks at its arrival."""

        def make_waited(seconds=2 * MISS_VALID_S, **settings):
            e = make(**settings)
            e.store.answers[HASHES[2], 0] = 0
            e.hits.arrived(e.state(e.a))
            e.hits.new_step()
            e.await_answers()
            e.clock.now += seconds
            return e

        return make_waited

    @pytest.mark.parametrize(("seconds", "tokens"), [(MISS_VALID_S / 2, 8), (2 * MISS_VALID_S, 20)])
    def test_finds_what_was_saved_meanwhile(self, waited, seconds, tokens):
        e = waited(seconds)
        e.store.answers.clear()
        assert e.match(e.a) == (tokens, True)

    def test_costs_one_question_for_one_block_in_each_period(self, waited):
        e = waited()
        lookup, asked = e.state(e.a).lookup, e.service.counters.asked
        assert [e.match(e.a), e.match(e.a)] == [(8, True)] * 2
        assert (e.state(e.a).lookup, lookup.probe.hashes, e.service.counters.asked) == (lookup, [HASHES[2]], asked + 1)
        e.store.answers.clear()
        e.clock.now += 2 * MISS_VALID_S
        assert e.match(e.a) == HIT

    def test_waits_only_for_a_moment_if_the_store_is_slow(self, waited):
        e = waited(lookup_wait_s=0.0)
        e.store.gate.close()
        assert e.match(e.a) == LATER
        e.hits.new_step()
        assert e.match(e.a) == LATER
        e.clock.now += 2 * MISS_VALID_S
        assert e.match(e.a) == (8, True)
        probe = e.state(e.a).lookup.probe
        e.accept(e.a, 8)
        assert probe.done

    def test_is_admitted_although_each_step_outlasts_a_probe(self, waited):
        e = waited(lookup_wait_s=0.0)
        e.store.gate.close()
        assert e.match(e.a) == LATER
        e.store.gate.open()
        e.await_answers()
        e.store.gate.close()
        e.hits.new_step()
        e.clock.now += 2 * MISS_VALID_S
        assert e.match(e.a) == (8, True)

    @pytest.mark.parametrize("has_ended", [True, False], ids=["saved", "still saving"])
    def test_is_not_probed_for_a_while_after_three_late_probes_unless_this_engine_saves_it(self, waited, has_ended):
        e = waited(lookup_wait_s=0.0)

        def is_probed():
            e.store.gate.close()
            tokens, _ = e.match(e.a)
            e.store.gate.open()
            e.await_answers()
            e.hits.new_step()
            e.hits.new_step()
            e.clock.now += 2 * MISS_VALID_S
            return tokens is None

        assert [is_probed() for _ in range(5)] == [True] * 3 + [False] * 2
        job = store(e.ledger, "other", 3, hashes=HASHES)
        if has_ended:
            settle(e.ledger, done(job))
        assert is_probed()

    def test_does_not_lose_a_late_answer(self, waited):
        e = waited(lookup_wait_s=0.0)
        e.store.answers.clear()
        e.store.gate.close()
        assert e.match(e.a) == LATER
        e.store.gate.open()
        e.await_answers()
        e.clock.now += 2 * MISS_VALID_S
        e.match(e.a)
        e.await_answers()
        assert e.match(e.a) == HIT


def spy(owner: object, method: str) -> Mock:
    """Notes the calls of the method, which still runs."""
    calls = Mock(wraps=getattr(owner, method))
    setattr(owner, method, calls)
    return calls


def long_prefill(e: Engine, tokens: int = 100) -> Request:
    """A later request without a hit. A prefill is long from 20 tokens on."""
    request = Request("long", [7] * tokens, SamplingParams(max_tokens=1), None)
    e.state(request).order = (0, 1.0)
    return request


class TestALongPrefill:
    @pytest.mark.parametrize("end", [Engine.end_load, lambda e: e.hits.ended(e.state(e.a))], ids=["loaded", "aborted"])
    def test_waits_for_an_earlier_load(self, make, end):
        e = make()
        e.begin_load()
        assert e.match(long_prefill(e)) == LATER
        end(e)
        e.hits.new_step()
        assert e.match(long_prefill(e)) == NO_HIT

    @pytest.mark.parametrize(("is_remote", "answer"), [(True, NO_HIT), (False, LATER)])
    def test_does_not_wait_if_another_engine_computes_it(self, make, is_remote, answer):
        e = make()
        e.begin_load()
        request = long_prefill(e)
        request.kv_transfer_params = {"do_remote_prefill": is_remote}
        assert e.match(request) == answer

    def test_is_only_what_neither_vllm_nor_the_store_has(self, make):
        e = make()
        e.hits.overtaking.has_first_step(e.state(e.a), 0)
        e.state(e.b).order = (0, 1.0)
        assert e.match(e.b, 8) == (12, True)

    def test_waits_for_an_earlier_lookup_only_while_that_lookup_is_open(self, make):
        e = make(lookup_wait_s=0.0)
        e.store.gate.close()
        assert (e.match(e.a), e.match(long_prefill(e))) == (LATER, LATER)
        e.store.gate.open()
        e.await_answers()
        e.hits.new_step()
        assert (e.match(e.a), e.match(long_prefill(e))) == (HIT, NO_HIT)

    @pytest.mark.parametrize(("bad", "computed", "answer"), [((), 20, LATER), ((), 4, NO_HIT), ((0,), 20, NO_HIT)])
    def test_stays_out_of_the_first_step_of_a_loaded_hit_that_computes_less(self, make, bad, computed, answer):
        e = make()
        e.begin_load()
        e.end_load(*bad)
        e.a.num_computed_tokens = computed
        e.hits.accept(e.state(e.a), 0, lambda _: [TABLE])
        assert e.match(long_prefill(e, 20)) == answer
        assert e.state(e.a).has_loaded is False

    def test_may_wait_again_after_a_preemption(self, make):
        e = make()
        e.begin_load()
        request = long_prefill(e)
        assert e.match(request) == LATER
        e.accept(request, 0)
        assert e.match(request) == LATER
        assert e.state(request).yields_since.step == 1


class TestTheQueue:
    """`a` loads. The other requests come after it."""

    @pytest.fixture
    def loading(self, make):
        def make_loading(room=None, **settings):
            e = make(**settings)
            e.hits.overtaking.room = lambda: room or Room()
            e.state(e.b).order = (0, 0.5)
            e.begin_load()
            return e

        return make_loading

    @staticmethod
    def stops(e, request):
        return e.hits.match(e.state(request), 0, 0).stops_queue

    @pytest.mark.parametrize(("tokens", "stops"), [(16, False), (17, True)])
    def test_stops_at_a_request_that_needs_the_blocks_of_a_waiting_request(self, loading, tokens, stops):
        e = loading(Room(blocks=10))
        assert e.match(e.b) == LATER
        assert self.stops(e, long_prefill(e, tokens)) == stops

    def test_keeps_a_place_for_the_time_of_the_tokens_that_vllm_lacks(self, loading):
        e = loading()
        waits = spy(e.hits.overtaking, "waits_for_other_load")
        assert e.match(e.b, 8) == LATER
        waits.assert_called_once_with(e.state(e.b), 16, 6)

    @pytest.mark.parametrize(("spare_blocks", "answer"), [(6, HIT), (5, LATER)])
    def test_lets_a_hit_without_a_place_load_into_spare_blocks(self, loading, spare_blocks, answer):
        e = loading(Room(places=1, spare_blocks=spare_blocks), shares_loads=False)
        assert e.match(e.b) == answer

    def test_stays_stopped_until_the_next_step(self, loading):
        e = loading(Room(places=1, spare_blocks=6), shares_loads=False)
        assert [self.stops(e, long_prefill(e, 4)), self.stops(e, e.b)] == [True, True]
        e.hits.new_step()
        assert e.match(e.b) == HIT

    def test_lets_as_many_tokens_pass_a_prefill_after_its_preemption(self, loading):
        """A request that another engine computes has no such tokens."""
        e = loading()
        held, remote = long_prefill(e), long_prefill(e)
        remote.kv_transfer_params = {"do_remote_prefill": True}
        for _ in range(2):
            queue = [held, long_prefill(e, 19), remote, long_prefill(e, 1)]
            assert [self.stops(e, request) for request in queue] == [False, False, False, True]
            e.accept(held, 0)


@pytest.mark.parametrize("in_folder", [(), (4,)], ids=["memory", "disk"])
@pytest.mark.parametrize(
    ("bad", "current", "expected_s"), [((), True, 0.5), ((0,), True, math.inf), ((0,), False, 2.0)]
)
def test_a_load_is_expected_to_take_as_long_as_the_last_load_of_its_tier(
    *, make, folder, in_folder, bad, current, expected_s
):
    """A failure before a reset says nothing about the tier."""
    e = make(folder=folder)
    e.move_to_folder(*in_folder)
    e.begin_load()
    e.hits.took(1, 2.0)
    e.end_load()
    e.begin_load()
    e.hits.took(1, 0.5)
    e.end_load(*bad, current=current)
    loads = spy(e.hits.overtaking, "loads")
    e.match(e.b, 4)
    e.accept(e.b, 16)
    loads.assert_called_once_with(e.state(e.b), 16, 4, expected_s, folder if in_folder else None)


class TestAPrefetch:
    @pytest.fixture
    def e(self, make, folder):
        engine = make(folder=folder, budget=99)
        engine.move_to_folder(4)
        return engine

    @pytest.mark.parametrize(
        ("budget", "steps", "asked"), [(99, [], 0), (99, [4096], 0), (99, [4097], 1), (0, [4097], 0)]
    )
    def test_needs_a_lookup_at_the_arrival_only_behind_a_step_that_is_more_than_half_full(
        self, e, budget, steps, asked
    ):
        e.hits.prefetches.most_blocks = budget
        for tokens in steps:
            e.hits.new_step(tokens)
        e.hits.arrived(e.state(e.a))
        assert e.service.counters.asked == asked

    def test_needs_no_lookup_at_the_arrival_behind_an_empty_step(self, e):
        e.hits._engine.facts = glue.Facts(step_tokens=1)
        e.hits.new_step()
        e.hits.arrived(e.state(e.a))
        assert e.service.counters.asked == 0

    @pytest.mark.parametrize(
        "leave", [lambda e: e.accept(e.a, 0), lambda e: e.hits.ended(e.state(e.a))], ids=["admitted", "aborted"]
    )
    def test_runs_from_the_answer_until_its_request_leaves_the_queue(self, e, leave):
        e.hits.arrived(e.state(e.a))
        e.hits.new_step()
        e.service.result(e.state(e.a).lookup.lookup, HANG_S)
        ((_, use),) = e.hits.prefetches.take(e.clock.now).new
        assert use.from_disk == (HASHES[4],)
        leave(e)
        assert e.hits.prefetches.take(e.clock.now).order == ()

    def test_does_not_begin_in_a_step_in_which_its_request_waits_only_for_the_lookup(self, make, folder):
        e = make(folder=folder, lookup_wait_s=0.0)
        e.move_to_folder(4)
        e.hits.prefetches.most_blocks = 99
        e.store.gate.close()
        assert e.match(e.a) == LATER
        e.store.gate.open()
        e.service.result(e.state(e.a).lookup.lookup, HANG_S)
        assert e.hits.prefetches.take(e.clock.now) is None
        assert e.hits.prefetches.take(e.clock.now).new

    @pytest.mark.parametrize(("step_tokens", "begins_at_once"), [(16, False), (4097, True)])
    def test_does_not_begin_in_a_short_step_that_stops_the_queue_for_an_earlier_lookup(
        self, make, folder, step_tokens, begins_at_once
    ):
        e = make(folder=folder, budget=99, lookup_wait_s=0.0)
        e.move_to_folder(4)
        for request in (e.a, e.b):
            e.hits.arrived(e.state(request))
        e.store.gate.close()
        assert e.match(e.a) == LATER
        e.store.gate.open()
        e.await_answers()
        assert e.hits.match(e.state(e.b), 0, 0).stops_queue
        e.hits.new_step(step_tokens)
        assert (e.hits.prefetches.take(e.clock.now) is not None) == begins_at_once
        e.hits.new_step()
        assert len(e.hits.prefetches.take(e.clock.now).order) == 2

    def test_shortens_its_own_load_and_does_not_make_the_tier_seem_fast(self, e):
        e.begin_load()
        e.hits.took(1, 5.0)
        e.end_load()
        loads = spy(e.hits.overtaking, "loads")
        e.match(e.a)
        e.hits.prefetches.take(e.clock.now)
        e.clock.now += 0.25
        for _ in range(3):
            e.begin_load()
            e.hits.took(1, 0.125)
            e.end_load()
        assert [call.args[3] for call in loads.call_args_list] == [4.75, 5.0, 0.125]

    @staticmethod
    def serve(e, requests):
        """`f` loads fast and `s` slowly, and a capital waits in the queue first. A shortened hit becomes `-`.

        `.` is the pause until the next trial.
        """
        served = ""
        for kind in requests:
            if kind == ".":
                e.clock.now += LONGEST_PAUSE_S
                served += kind
                continue
            if kind.isupper():
                e.hits.arrived(e.state(e.a))
                e.hits.new_step()
                e.await_answers()
                assert e.hits.prefetches.take(e.clock.now).new
            if e.match(e.a) == HIT:
                e.begin_load()
                e.hits.took(1, 0.5 if kind in "sS" else 0.1)
                e.end_load()
                served += kind
            else:
                e.hits.ended(e.state(e.a))
                served += "-"
        return served

    @pytest.mark.parametrize(
        ("requests", "served"),
        [
            pytest.param("SFSFSFSSFF", "SFSFSFSSFF", id="isolated slow loads"),
            pytest.param("SfSfSF", "SfSfSF", id="isolated slow loads on a half idle engine"),
            pytest.param("SSSF.FFF", "SSS-.FFF", id="fast again"),
            pytest.param("sssF.FFF", "sss-.FFF", id="fast again, and busy by then"),
            pytest.param("SSSfF", "SSSfF", id="fast again, and idle by then"),
            pytest.param("SSSS.SS", "SSS-.S-", id="slow"),
            pytest.param("sFsFsFsF.FsFs", "sFsFsF-F.FsF-", id="slow, and hidden from the requests that wait"),
        ],
    )
    def test_neither_condemns_a_fast_disk_nor_excuses_a_slow_disk(self, e, requests, served):
        assert self.serve(e, requests) == served

    def test_still_serves_what_has_reached_the_memory_while_the_disk_is_declined(self, e):
        assert self.serve(e, "SSSS") == "SSS-"
        e.hits.arrived(e.state(e.b))
        e.hits.new_step()
        e.await_answers()
        ((_, use),) = e.hits.prefetches.take(e.clock.now).new
        e.store.answers |= {(name, 0): 1 for name in use.from_disk}
        assert e.match(e.b) == HIT
        assert e.accept(e.b, 20).tiers == {}


@pytest.mark.parametrize(("slow", "blocks"), [([], 5), (["disk"], 3), (["disk", "old store"], 1)])
def test_a_hit_from_two_tiers_ends_before_each_tier_that_is_too_slow(make, slow, blocks):
    tiers = {name: DictTier(name) for name in ("old store", "disk")}
    tiers["old store"].is_disk = False
    engine = make(tiers=list(tiers.values()), decline_slow_loads=True)
    places = {1: "old store", 2: "old store", 3: "disk", 4: "disk"}
    for block, name in places.items():
        engine.store.answers[HASHES[block], 0] = 0
        tiers[name].objects[KEYS.object_key(shard=0, name=HASHES[block])] = b"kv"
    tiers["disk"].objects |= tiers["old store"].objects
    for name in slow:
        engine.hits._cost(tiers[name]).pays = Mock(return_value=False)
    assert engine.match(engine.a) == (blocks * BLOCK, True)
    assert engine.accept(engine.a, blocks * BLOCK).tiers == {block: places[block] for block in range(1, blocks)}
