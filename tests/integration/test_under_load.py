"""Many requests at once: a busy engine, a silent memory owner, priorities, and errors in code that only gives hints."""

import itertools

import pytest
from vllm import SamplingParams
from vllm.v1.request import Request

from harness.cluster import running_cluster
from kvledger.errors import ProtocolError
from kvledger.mooncake.placement import read_segments
from kvledger.observe.readings import JobTimes
from kvledger.scheduler.accounts import Accounts
from kvledger.scheduler.lookup.hits import Hits
from kvledger.scheduler.placement_hints import PlacementHints
from kvledger.scheduler.retention.requests import Retention
from kvledger_conformance.engine.compat import STATE
from tests.support.live import PROMPT, live_engine
from tests.support.ranks import hold

HIT = 16
ROOMY = {"num_blocks": 257, "max_num_seqs": 32}
_ids = map("r{}".format, itertools.count())


def prompt(number):
    return [1000 + number, *PROMPT[1:]]


def serve_all(engine, numbers):
    """All at once. Returns the tokens that each request did not compute."""
    ids = [engine.add(next(_ids), prompt(number), 1).request_id for number in numbers]
    engine.run(lambda: all(engine.requests[one].is_finished() for one in ids), timeout_s=45)  # Mooncake waits 60 s
    return [len(PROMPT) - engine.computed[one] for one in ids]


@pytest.fixture
def cluster(tmp_path):
    """The prompts 0 to 15 lie on the older owner, and the prompts 100 to 115 on the other owner."""
    with running_cluster(tmp_path, 32 << 20) as cluster:
        (older,) = read_segments(f"127.0.0.1:{cluster.metrics_port}")
        cluster.start_owner()
        (other,) = set(read_segments(f"127.0.0.1:{cluster.metrics_port}")) - {older}
        for first, owner in ((0, older), (100, other)):
            with live_engine(cluster, preferred_segment=owner.name, **ROOMY) as engine:
                serve_all(engine, range(first, first + 16))
                engine.run_to_idle()
        yield cluster


@pytest.mark.parametrize("threads", [2, 8])
def test_the_hits_of_a_silent_owner_are_computed_and_the_hits_of_the_other_owner_are_loaded(cluster, threads):
    with live_engine(cluster, load_threads=threads, **ROOMY) as engine:
        assert serve_all(engine, [0, 100]) == [HIT, HIT]
        with cluster.frozen(master=False):
            assert serve_all(engine, [*range(1, 13), *range(101, 113)]) == [0] * 12 + [HIT] * 12
            assert serve_all(engine, [13, 113]) == [0, HIT]
        side = engine.ranks[0].connector.rank_side
        assert side.snapshot().faults["load call silent"] <= threads + 1
        engine.run(lambda: not side.threads.running() and not engine.busy)
        assert serve_all(engine, [14, 114]) == [HIT, HIT], "the owner is back"
        assert side.snapshot().breakers == {}
        engine.assert_outputs()


def test_a_put_that_hangs_does_not_stop_other_saves(engines):
    engine = engines(**ROOMY)
    gate = hold(engine.clients["rank0"], "put", call=1)
    serve_all(engine, [0])
    engine.run(gate.reached.is_set)
    serve_all(engine, [1])
    engine.run(lambda: len(engine.stored_keys()) == 5)
    gate.open()
    engine.assert_right()
    assert len(engine.stored_keys()) == 10


def test_when_all_spare_threads_hang_too_requests_still_do_not_wait(engines):
    serve_all(first := engines(**ROOMY), range(24))
    first.run_to_idle()
    engine = engines(silence_timeout_s=0.05, **ROOMY)
    gate = hold(engine.clients["rank0"], "get")
    engine.clients["rank0"].locate = lambda keys: gate.pass_through()
    assert serve_all(engine, range(24)) == [0] * 24
    # Only the threads that load are counted. On a busy host, a put can also outlast 0.05 s and get a spare thread.
    threads = engine.ranks[0].connector.rank_side.threads.every()
    assert sum(thread.name.startswith("load") for thread in threads) == 2 + 6
    gate.open()
    engine.assert_outputs()


@pytest.mark.parametrize("window", [4, STATE])
def test_a_prompt_may_be_the_beginning_of_an_earlier_prompt(engines, window):
    engine, long = engines(windows=(None, window), save_decode_cache=True), list(range(100, 141))
    engine.serve("long", long, max_tokens=8)
    engine.serve("short", long[:22], max_tokens=8)
    engine.assert_outputs()
    assert engine.connector.snapshot()["faults"] == {}


HINTS = [(PlacementHints, "choose"), (Retention, "arrived"), (Retention, "settled"), (Retention, "finished")]
HINTS += [(JobTimes, "begin"), (JobTimes, "end"), (Hits, "match"), (Hits, "new_step")]
HINTS += [(Accounts, event) for event in ("offered", "admitted", "scheduled", "receipt", "ended")]


def raising(error):
    def method(*_arguments):
        raise error

    return method


@pytest.mark.parametrize(("owner", "method"), HINTS)
def test_a_bug_in_a_hint_or_a_count_is_logged_and_costs_no_answer(engines, monkeypatch, caplog, owner, method):
    monkeypatch.setattr(owner, method, raising(IndexError("on purpose")))
    engine = engines()
    engine.serve("a", PROMPT)
    engine.assert_right()
    assert len(engine.stored_keys()) == 5
    assert [fault.startswith("bug in") for fault in engine.connector.snapshot()["faults"]] == [True]


def test_a_broken_rule_still_raises(engines, monkeypatch):
    monkeypatch.setattr(PlacementHints, "choose", raising(ProtocolError("on purpose")))
    with pytest.raises(Exception, match="on purpose"):
        engines().serve("a", PROMPT)


@pytest.mark.parametrize(("places", "first"), [(1, "urgent"), (2, "other")])
def test_the_last_place_is_kept_for_an_urgent_request_that_loads(engines, places, first):
    engines().serve("a", PROMPT)
    engine = engines(max_num_seqs=places, policy="priority")
    gate = hold(engine.clients["rank0"], "get")
    params = SamplingParams(temperature=0, max_tokens=2, ignore_eos=True)
    for name, tokens, priority in (("urgent", PROMPT, 0), ("other", prompt(1), 10)):
        engine.submit(Request(name, list(tokens), params, None, priority=priority, block_hasher=engine.hasher))
    engine.run(gate.reached.is_set)
    for _ in range(8):
        engine.step()
    gate.open()
    engine.run(lambda: any(request.is_finished() for request in engine.requests.values()))
    assert [name for name, request in engine.requests.items() if request.is_finished()] == [first]
    engine.assert_right()
