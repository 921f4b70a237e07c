"""`log_requests` through the real connector. vLLM's scheduler says how many tokens it really computes."""

import logging
import re

import pytest
from vllm import SamplingParams
from vllm.v1.request import Request

from harness.faults import Fault
from kvledger.mooncake.codes import Code
from kvledger.scheduler.lookup.load_cost import LoadCost
from kvledger.scheduler.lookup.reasons import Reason
from tests.support.live import PROMPT
from tests.support.ranks import hold

LONGER = [*PROMPT, *range(300, 312)]


@pytest.fixture
def lines(caplog):
    """The fields of each line so far."""
    logger = logging.getLogger("kvledger.scheduler.request_line")
    found = []
    handler = logging.Handler()
    handler.emit = lambda record: found.append(record.getMessage())
    logger.addHandler(handler)
    with caplog.at_level(logging.INFO, logger.name):
        yield found
    logger.removeHandler(handler)


@pytest.fixture
def reader(engines):
    """Makes an engine whose store has `PROMPT`."""

    def make(**settings):
        engines(**settings).serve("writer", PROMPT)
        return engines(log_requests=True, **settings)

    return make


def told(line):
    fields = dict(re.findall(r"(\w+)=(\S+)", line))
    return (*(int(fields[name]) for name in ("from_vllm", "from_memory", "from_disk", "computed")), fields["reason"])


def computed_by_vllm(engine, prompt):
    """Serves a request with one output token."""
    engine.serve(name := f"r{len(engine.requests)}", prompt, max_tokens=1)
    return engine.computed[name]


def test_each_request_has_one_line_with_the_tokens_that_vllm_computes(reader, lines):
    engine = reader()
    computed = [computed_by_vllm(engine, prompt) for prompt in (PROMPT[:9], LONGER, LONGER, list(range(200, 220)))]
    assert computed == [1, 12, 4, 20]
    assert list(map(told, lines)) == [
        (0, 8, 0, 1, "full_hit"),
        (8, 12, 0, 12, "not_stored"),
        (28, 0, 0, 4, "full_hit"),
        (0, 0, 0, 20, "not_stored"),
    ]
    assert all(float(ms) > 0 for ms in re.findall(r"_ms=(\S+)", lines[0]))


def test_tokens_from_files_are_told_apart(engines, lines, tmp_path):
    writer = engines(disk_dir=str(tmp_path))
    writer.serve("writer", PROMPT)
    writer.await_files()
    writer.forget_objects()
    engines(disk_dir=str(tmp_path), log_requests=True).serve("r", PROMPT)
    assert list(map(told, lines)) == [(0, 0, 16, 4, "full_hit")]


@pytest.mark.parametrize(
    ("settings", "reason"), [({"min_load_tokens": 17}, "too_short"), ({"enable_lookup": False}, "loads_off")]
)
def test_a_setting_that_prevents_the_load_is_the_reason(reader, lines, settings, reason):
    reader(**settings).serve("r", PROMPT)
    assert list(map(told, lines)) == [(0, 0, 0, 20, reason)]


def test_a_slow_store_is_the_reason(reader, lines, monkeypatch):
    monkeypatch.setattr(LoadCost, "pays", lambda *_, **__: False)
    reader().serve("r", PROMPT)
    assert list(map(told, lines)) == [(0, 0, 0, 20, "too_slow")]


def test_the_request_itself_is_the_reason(reader, lines):
    engine = reader()
    engine.serve_with("option", PROMPT, options={"load": False})
    params = SamplingParams(max_tokens=1, prompt_logprobs=1)
    engine.submit(Request("logprobs", PROMPT, params, None, block_hasher=engine.hasher))
    engine.run_to_idle()
    assert [told(line)[-1] for line in lines] == ["request_option", "needs_all_tokens"]


def test_a_store_that_fails_a_lookup_is_no_plain_miss(reader, lines):
    engine = reader()
    engine.clients["lookup"].add(Fault(operation="exists", code=Code.RPC_FAIL))
    engine.serve("r", PROMPT)
    assert list(map(told, lines)) == [(0, 0, 0, 20, "no_answer")]


def test_a_failed_load_counts_as_computed(reader, lines):
    engine = reader()
    engine.clients["rank0"].add(Fault(operation="get", code=Code.OBJECT_NOT_FOUND))
    assert computed_by_vllm(engine, PROMPT) == 20
    assert set(map(told, lines)) == {(0, 0, 0, 20, "load_failed")}


def test_a_request_that_is_aborted_during_its_load_has_its_line_and_leaves_nothing(reader, lines):
    engine = reader(max_loads_in_flight=1, shared_load_wait_s=0)
    gate = hold(engine.clients["rank0"], "get")
    engine.add("aborted", PROMPT)
    engine.add("second", PROMPT)
    engine.run(lambda: bool(lines))
    engine.abort("aborted")
    gate.open()
    engine.run_to_idle()
    assert [told(line)[-1] for line in lines] == ["too_many_loads", "request_ended"]
    assert engine.connector.scheduler_side._requests == {}


def test_a_window_that_is_missing_at_the_end_of_the_shared_tokens_is_the_reason(engines, lines):
    engines(windows=(None, 8)).serve("writer", LONGER)
    engine = engines(windows=(None, 8), log_requests=True)
    engine.serve("r", [*LONGER[:16], *range(200, 210)])
    assert list(map(told, lines)) == [(0, 0, 0, 26, "no_state")]


def test_an_id_stays_text_in_one_line(reader, lines):
    reader().serve("a\nreason=forged %s" + "x" * 10_000, PROMPT)
    assert "\n" not in lines[0]
    assert len(lines[0]) < 500


def test_without_the_setting_nothing_is_logged_or_worked_out(engines, lines, monkeypatch):
    monkeypatch.delattr("kvledger.scheduler.accounts.Sources")
    engine = engines()
    engine.serve("r", PROMPT)
    assert (lines, engine.connector.snapshot()["faults"]) == ([], {})


def test_the_manual_explains_each_reason(request):
    page = (request.config.rootpath / "docs/guides/troubleshooting.md").read_text(encoding="utf-8")
    assert [reason.name for reason in Reason if f"`{reason.name.lower()}`" not in page] == []
