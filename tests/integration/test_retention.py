"""Durations in `keep` and vLLM's hints, behind vLLM's real scheduler, on a real master that evicts."""

import dataclasses
import itertools
import math
import time
from types import SimpleNamespace

import pytest
from vllm import SamplingParams
from vllm.v1.kv_hints import KvHintAction, KvHintsEnvelope
from vllm.v1.request import Request, RequestStatus

from harness.cluster import running_master
from harness.faults import Fault
from kvledger.expiry import periods
from kvledger.mooncake.codes import Code
from kvledger.mooncake.master_http import list_keys
from kvledger.observe import metrics
from kvledger.runtime.faults import Faults
from kvledger.scheduler.retention import renewer
from kvledger.scheduler.retention.hints import INVALIDATE, RELEASE, RETAIN, read_hints
from kvledger.scheduler.retention.soft_pins import SOFT_PIN_S
from kvledger_conformance.engine.compat import RELEASE as VLLM_RELEASE
from kvledger_conformance.engine.compat import STATE
from kvledger_conformance.engine.oracle import LAYERS
from tests.support import clients
from tests.support.live import PROMPT, SHAPE, FaultyConnector, LiveEngine
from tests.support.processes import wait_until
from tests.support.releases import since
from tests.support.secret_files import FIRST, SECOND, write_secrets
from tests.support.stores import client_of, put_bytes

pytestmark = pytest.mark.mooncake_interface

NUMBERS = itertools.count()
LONGER = [*PROMPT, *range(8)]
BLOCK_BYTES = len(LAYERS) * SHAPE.block_size * 8


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with (
        running_master(tmp_path_factory.mktemp("master"), "--default_kv_lease_ttl=2000") as master,
        clients.shared(master),
    ):
        yield master


@pytest.fixture(scope="module", autouse=True)
def evict(store):
    """Evicts all that nobody renews: fills the store until an object with a newer lease has gone, and these keys too."""
    owner = client_of(store.master_address, 16 << 20)

    def put(key: str) -> bool:
        return put_bytes(owner, [key], bytes(1 << 20)) == [0]

    def press(keys: set[str]) -> bool:
        put(f"other{next(NUMBERS)}")
        return keys.isdisjoint(list_keys(store.metrics_port))

    def evict(keys=()) -> None:
        wait_until(lambda: press(set(keys)))
        wait_until(lambda: put("newer") and owner.exists(["newer"]) == [1])
        wait_until(lambda: press({"newer"}))
        owner.remove_by_prefix("other", force=True)

    yield evict
    owner.close(5.0)


@pytest.fixture(autouse=True)
def skipped(monkeypatch):
    """`skipped.s` moves the clock of the engines forward."""
    skipped = SimpleNamespace(s=0.0)
    parts = dataclasses.replace(FaultyConnector.parts, clock=lambda: time.monotonic() + skipped.s)
    monkeypatch.setattr(FaultyConnector, "parts", parts)
    monkeypatch.setattr(renewer, "RENEW_S", 0.05)
    return skipped


def hints(*actions: tuple[str, dict[str, object]], version: str = "1.0", protocol: str = "0.1") -> KvHintsEnvelope:
    made = [KvHintAction(str(i), kind, version, payload) for i, (kind, payload) in enumerate(actions)]
    return KvHintsEnvelope(protocol, str(next(NUMBERS)), made)


def submit(
    engine: LiveEngine, prompt, keep: object = False, kv_hints=None, session_id=None, answer=2, salt=None, **options
) -> None:
    extra = {"kv_transfer_params": {"kvledger": {"keep": keep, **options}}} if keep or options else None
    params = SamplingParams(temperature=0, max_tokens=answer, ignore_eos=True, extra_args=extra)
    named = {"block_hasher": engine.hasher, "kv_hints": kv_hints, "session_id": session_id, "cache_salt": salt}
    engine.submit(Request(str(next(NUMBERS)), prompt, params, None, **named))


def serve(engine: LiveEngine, prompt, keep: object = False, kv_hints=None, session_id=None, salt=None) -> set[str]:
    """Returns the keys that the request has added to the store."""
    before = stored(engine)
    submit(engine, prompt, keep, kv_hints, session_id, salt=salt)
    engine.run_to_idle()
    return stored(engine) - before


def stored(engine: LiveEngine) -> set[str]:
    return set(engine.stored_keys())


def faults(engine: LiveEngine) -> dict[str, int]:
    return dict(engine.connector.scheduler_side.observer.faults.counts())


def test_the_whole_prefix_stays_until_the_time_of_its_last_turn_is_over(engines, evict, skipped):
    engine = engines()
    kept = serve(engine, PROMPT) | serve(engine, LONGER, "10m")
    expired = serve(engine, [1, *PROMPT], "10m")
    skipped.s = 500
    kept |= serve(engine, [*LONGER, 1, 2, 3, 4], 600)
    usual = serve(engine, [2, *PROMPT])
    skipped.s = 700
    evict(expired | usual)
    assert (stored(engine), len(kept), len(expired), len(usual)) == (kept, 8, 5, 5)
    engine.assert_right()
    skipped.s = 1200
    evict(kept)


def test_the_calls_for_a_kept_prefix_are_counted(engines):
    engine = engines()
    meter = engine.connector.scheduler_side.meter
    serve(engine, PROMPT, "10m")
    meter.on = True
    wait_until(lambda: metrics.LEASE_CALLS.series(metrics.SCHEDULER) in meter.take({}))


def test_a_local_hit_that_the_store_has_lost_is_stored_again(engines):
    engine = engines()
    keys = serve(engine, PROMPT) | serve(engine, PROMPT)  # the second request uses up this period's recheck
    engine.clients["rank0"].remove(list(keys))
    assert serve(engine, PROMPT, "10m") == keys


def test_states_tails_and_the_shards_of_another_engine_are_kept(engines, evict):
    hybrid, writer, reader = engines(windows=(None, STATE), unit=1), engines(ranks=2, heads=2), engines(heads=2)
    states, shards = serve(hybrid, [*PROMPT, 1, 2, 3], "10m"), serve(writer, [*PROMPT, 1])
    assert serve(reader, [*PROMPT, 1], "10m") == set()
    evict()
    assert (stored(hybrid), stored(reader), len(shards)) == (states, shards, 10)


def test_encrypted_objects_are_kept_and_a_change_of_the_secret_keeps_the_new_objects(engines, evict, tmp_path):
    before = engines(secret_file=write_secrets(tmp_path / "before", FIRST))
    during = engines(secret_file=write_secrets(tmp_path / "during", SECOND, FIRST))
    kept, usual = serve(before, PROMPT, "10m"), serve(before, [1, *PROMPT])
    moved = serve(during, [1, *PROMPT], "10m")
    evict(usual)
    assert (stored(before), stored(during), len(kept), len(moved)) == (kept, moved, 5, 5)


@pytest.mark.vllm_interface
def test_hints_retain_and_release(engines, evict):
    engine = engines()
    kept = serve(engine, PROMPT, kv_hints=hints((RETAIN, {"lease_id": "a", "ttl_s": 600})))
    released = serve(engine, [1, *PROMPT], kv_hints=hints((RETAIN, {"lease_id": "b"})))
    submit(engine, [2, *PROMPT], kv_hints=hints((RETAIN, {"lease_id": "b"})))  # still runs when the release arrives
    released |= serve(engine, [3], kv_hints=hints((RELEASE, {"lease_id": "b"})))
    evict(released)
    assert (stored(engine), len(kept), len(released)) == (kept, 5, 10)


@pytest.mark.vllm_interface
def test_hints_take_the_session_as_their_lease_and_invalidate_only_their_own_protection(engines, evict):
    engine = engines()
    shared = serve(engine, PROMPT, kv_hints=hints((RETAIN, {})), session_id="stays")
    ended = serve(engine, LONGER, kv_hints=hints((RETAIN, {})), session_id="ends")
    evict()
    assert (stored(engine), len(ended)) == (shared | ended, 2)
    serve(engine, [3], kv_hints=hints((INVALIDATE, {"lease_id": "ends"})))
    assert stored(engine) == shared | ended
    ended |= serve(engine, [1, *PROMPT], "10m", kv_hints=hints((INVALIDATE, {"scope": "request"})))
    evict(ended)
    assert stored(engine) == shared


@pytest.mark.parametrize(("lease", "kept"), [("agent", [2, 3]), ("", [0, 1, 2, 3])], ids=["lease", "keep"])
def test_a_turn_keeps_only_the_states_that_it_has_read_or_written(engines, evict, lease, kept):
    """Without a lease, earlier turns may be other clients', and keep their states for their own time."""
    engine = engines(windows=(None, STATE))
    unkept = {key for key in serve(engine, PROMPT[:5]) if "@g1@" in key}
    serve(engine, PROMPT[:9])
    how = {"kv_hints": hints((RETAIN, {"lease_id": lease}))} if lease else {"keep": "10m"}
    turns = [serve(engine, [*PROMPT, *range(1 + 4 * turn)], **how) for turn in range(4)]
    states = [next(key for key in keys if "@g1@" in key) for keys in turns]
    evict(unkept)
    assert [turn for turn, key in enumerate(states) if key in stored(engine)] == kept
    assert sum("@g0@" in key for key in stored(engine)) == 8


@pytest.mark.parametrize("kind", [STATE, 4], ids=["state", "window"])
@pytest.mark.parametrize("mishap", ["abort", "failed save"])
def test_a_turn_that_stores_no_state_leaves_the_earlier_state_kept(engines, evict, kind, mishap):
    engine, retain = engines(windows=(None, kind)), hints((RETAIN, {"lease_id": "agent"}))
    serve(engine, [*PROMPT, 0], kv_hints=retain)
    if mishap == "failed save":  # the turn also misses the earlier state, so the turn itself does not keep that state
        assert engine.scheduler.reset_prefix_cache()
        engine.clients["rank0"].add(Fault(operation="put", code=Code.NO_AVAILABLE_HANDLE))
    submit(engine, [*LONGER, 0], kv_hints=retain, load=False)
    if mishap == "abort":
        engine.scheduler.finish_requests(list(engine.scheduler.requests), RequestStatus.FINISHED_ABORTED)
    engine.run_to_idle()
    evict()
    assert engines(windows=(None, kind)).serve("again", [*LONGER, 0]) == len(PROMPT)


def test_the_state_of_a_prompt_is_kept_while_the_answer_runs(engines, evict):
    engine = engines(windows=(None, STATE))
    submit(engine, [*PROMPT, 0], "10m", answer=40)

    def step_and_see_it_saved() -> bool:
        engine.step()
        return any("@g1@" in key for key in stored(engine)) and not engine.connector.has_pending_push_work()

    wait_until(step_and_see_it_saved)
    saved = stored(engine)
    evict()
    assert (stored(engine), len(engine.scheduler.running)) == (saved, 1)


def test_the_oldest_prefix_gives_way_at_max_kept_bytes(engines, evict):
    engine = engines(max_kept_bytes=7 * BLOCK_BYTES)
    first, second = serve(engine, PROMPT, "1h"), serve(engine, [1, *PROMPT], "1h")
    evict(first)
    assert (stored(engine), faults(engine)["keep cut short"]) == (second, 1)


def test_the_customer_that_keeps_most_gives_way(engines, evict):
    engine = engines(max_kept_bytes=12 * BLOCK_BYTES)
    quiet = serve(engine, PROMPT, "1h", salt="quiet")
    *earlier, last = (serve(engine, [number, *PROMPT], "1h", salt="flood") for number in range(4))
    evict(set().union(*earlier[:-1]))
    assert (len(quiet), len(last), len(stored(engine))) == (5, 5, 12)
    assert quiet | last <= stored(engine)


@pytest.mark.vllm_interface
def test_a_hint_reaches_only_the_leases_of_its_own_customer(engines, evict, skipped):
    engine = engines()

    def retain(ttl_s):
        return hints((RETAIN, {"lease_id": "agent", "ttl_s": ttl_s}))

    short = serve(engine, PROMPT, kv_hints=retain(60), salt="short")
    released = serve(engine, PROMPT, kv_hints=retain(600), salt="releases")
    kept = serve(engine, PROMPT, kv_hints=retain(600), salt="stays")
    submit(engine, [1, *PROMPT], kv_hints=retain(600), salt="still runs")
    kept |= serve(engine, [3], kv_hints=hints((RELEASE, {"lease_id": "agent"})), salt="releases")
    skipped.s = 100
    evict(short | released)
    assert (stored(engine), len(kept)) == (kept, 10)


@pytest.mark.parametrize("still_runs", [False, True])
def test_a_hold_ends_with_its_period(engines, evict, monkeypatch, still_runs):
    engine, end = engines(max_age_s=86_400), math.inf
    monkeypatch.setattr(periods, "end_of_period", lambda _: end)
    submit(engine, PROMPT, "1h", answer=40 if still_runs else 1)
    engine.step()
    engine.run(lambda: len(stored(engine)) == 5 and not engine.connector.has_pending_push_work())
    evict()
    kept = stored(engine)
    assert (len(kept), len(engine.scheduler.running)) == (5, still_runs)
    end = time.time()
    evict(kept)


def test_soft_pins_and_durations_count_against_one_limit(engines, evict, skipped, monkeypatch):
    engine, pinned = engines(max_kept_bytes=12 * BLOCK_BYTES), []
    put = engine.clients["rank0"].put

    def noting_put(keys, *more, keep=False, **hints):
        pinned.extend(keys if keep else ())
        return put(keys, *more, **hints)  # without the pin, so that `evict` shows the leases alone

    monkeypatch.setattr(engine.clients["rank0"], "put", noting_put)
    held, first, second = (serve(engine, [n, *PROMPT], keep) for n, keep in enumerate(("10m", True, True)))
    assert (set(pinned), faults(engine)) == (first, {"keep cut short": 1})
    later = serve(engine, [3, *PROMPT], "1h")
    evict(held | first | second)
    assert stored(engine) == later
    skipped.s = SOFT_PIN_S
    assert serve(engine, [4, *PROMPT], keep=True) == set(pinned) - first != set()


def test_a_reset_ends_the_keeping_and_an_outage_does_not(engines, evict):
    engine = engines()
    old = serve(engine, PROMPT, "1h")
    assert engine.scheduler.reset_prefix_cache(reset_connector=True)
    engine.clients["lookup"].add(Fault(operation="exists", code=Code.RPC_FAIL))
    new = serve(engine, [1, *PROMPT], "1h")
    wait_until(lambda: "keep not renewed" in faults(engine))
    engine.clients["lookup"].clear()
    wait_until(lambda: len(engine.connector.scheduler_side._upkeep.retention._renewer._leases.found) == 5)
    evict(old)
    assert stored(engine) == new


def test_an_idle_engine_gives_way_if_leases_fill_the_store(engines, evict, skipped):
    engine, others = engines(), []
    first, second = serve(engine, PROMPT, "1h"), serve(engine, [1, *PROMPT], "1h")
    client, thread = engine.clients["rank0"], engine.connector.scheduler_side._upkeep.retention._renewer
    wait_until(lambda: len(thread._leases.found) == 10)

    def fill_and_lease() -> bool:
        """As other engines do that keep their blocks."""
        for size in (1 << bits for bits in range(20, 5, -1)):
            while put_bytes(client, [key := f"other{next(NUMBERS)}"], bytes(size)) == [0]:
                others.append(key)
                client.exists(others)
        client.exists(others)
        return thread._full_since < math.inf

    wait_until(fill_and_lease)
    assert "keep cut short" not in faults(engine)

    skipped.s += renewer.STARVED_S
    wait_until(lambda: fill_and_lease() and "keep cut short" in faults(engine))
    client.remove(others)
    evict(first)
    assert stored(engine) == second


def test_an_engine_without_lookups_stores_and_counts_the_refusal(engines):
    engine = engines(enable_lookup=False)
    assert (len(serve(engine, PROMPT, "1h")), faults(engine)) == (5, {"keep refused": 1})


WRONG = [
    *(hints((RETAIN, {"lease_id": "a", "ttl_s": ttl})) for ttl in (0, -1, True, "60", float("nan"))),
    *(hints((RETAIN, {"lease_id": name})) for name in ("", None, ["a"], "a" * 257)),
    hints((RETAIN, {"lease_id": "a"}), version="2.0"),
    hints((RETAIN, {"lease_id": "a"}), protocol="0.2"),
]


@pytest.mark.parametrize("envelope", WRONG)
def test_a_wrong_hint_is_skipped_and_counted(envelope):
    counted = Faults("test")
    assert (read_hints(envelope, None, counted).retain, counted.counts()) == ({}, {"request hint ignored": 1})


@pytest.mark.vllm_interface
@since(35)
def test_hints_mean_what_they_mean_to_vllm():
    from vllm.v1.kv_offload.cpu.hints import parse_cpu_actions

    payloads = [{"lease_id": "a"}, {"lease_id": "a", "ttl_s": 1e6}, {"lease_id": "b", "ttl_s": 5}]
    kinds, sessions = [RETAIN, RELEASE, "other.retain"], [None]
    if VLLM_RELEASE >= (0, 36):
        payloads += [{}, {"scope": "request"}, {"scope": "request", "lease_id": "a"}]
        kinds, sessions = [*kinds, INVALIDATE], [None, "a"]
    actions = itertools.product(kinds, payloads)
    envelopes = (*WRONG, *itertools.starmap(hints, itertools.product(actions, repeat=3)))
    for envelope, session in itertools.product(envelopes, sessions):
        ours = read_hints(envelope, session, Faults("test"))
        if VLLM_RELEASE >= (0, 36):
            parsed = parse_cpu_actions(envelope, session_id=session)
            release, retain = parsed.releases + parsed.invalidations, parsed.retains
            assert ours.keeps_nothing == parsed.invalidate_request
        else:
            release, retain = parse_cpu_actions(envelope)
        assert (ours.release, ours.retain) == (set(release), retain)
