"""What differs between vLLM releases, vLLM's own connectors, and the table of guarantees."""

import dataclasses
import json

import pytest

from kvledger_conformance import __main__ as cli
from kvledger_conformance.engine import compat
from kvledger_conformance.properties import Impossible
from kvledger_conformance.store.offloading import Copier
from kvledger_conformance.suite import runner, targets
from kvledger_conformance.suite.driver import Script, driving, replay
from kvledger_conformance.suite.scenarios import SCENARIOS

pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")  # in-tree threads
from_0_35 = pytest.mark.skipif(not compat.WORKS_DURING_STEPS, reason="needs vLLM 0.35")
NAMED = {scenario.name: scenario for scenario in SCENARIOS}
FLIP = NAMED["one bit of an object flips"]
RECALL = NAMED["a prompt is computed, forgotten and asked for again"]


@pytest.mark.vllm_interface
@pytest.mark.parametrize("prefix_caching", [True, False])
def test_block_hashes_cover_the_token_that_a_draft_reads_from_0_34_on(prefix_caching):
    """Connectors rely on that there. With the older hashes, the suite would blame them for KV of another next token."""
    with driving(targets.KVLEDGER, compat.Shape(draft=True, prefix_caching=prefix_caching)) as driver:
        for name, blocks in (("first", "a"), ("another next token", "ab")):
            driver.do("add", name=name, blocks=blocks, tail=1, tokens=1)
            driver.do("finish")
            driver.do("forget")
        one, other = (driver.engine.requests[name].block_hashes[0] for name in ("first", "another next token"))
    assert (one != other) == (compat.RELEASE >= (0, 34))


@pytest.mark.vllm_interface
@from_0_35
def test_a_request_arrives_and_ends_between_a_schedule_and_its_output(monkeypatch):
    with driving(targets.KVLEDGER, compat.Shape()) as driver:
        engine, seen = driver.engine, []
        update = engine.scheduler.update_from_output

        def watched(output, result):
            seen.append((list(output.num_scheduled_tokens), engine.requests["b"].is_finished()))
            return update(output, result)

        monkeypatch.setattr(engine.scheduler, "update_from_output", watched)
        driver.do("add", name="a", blocks="a", tail=1, tokens=4)
        driver.do("add", name="b", blocks="b", tail=1, tokens=4, during=True)
        driver.do("abort", name="b", during=True)
        driver.do("step")
    assert seen == [(["a"], True)]


@pytest.mark.parametrize("pace", ["poll", "late"])
def test_only_a_poll_reports_a_load_that_ends_after_the_hooks(pace):
    with driving(targets.KVLEDGER, compat.Shape()) as driver:
        driver.run([*RECALL.script[:2], {"do": "forget"}])
        driver.do("add", name="x", blocks="d", tail=1, tokens=8)
        driver.do("add", name="b", blocks="abc", tail=1, tokens=1)
        driver.do("step", pace=pace)
        assert driver.engine.loaded == {"b": 12}
        assert ("b" not in driver.engine.loads) == (pace == "poll" and compat.WORKS_DURING_STEPS)


def test_a_request_is_preempted_after_its_asynchronous_load_has_failed():
    scenario = NAMED["a failed load whose request is preempted before it computes again"]
    with driving(targets.KVLEDGER, scenario.shape) as driver:
        driver.run([*scenario.script, {"do": "finish"}])
        assert driver.engine.requests["b"].num_preemptions == 1


def test_a_reset_that_waits_for_a_held_put_by_design_is_no_finding():
    scenario = NAMED["a store told before a reset ends after it"]
    with pytest.raises(Impossible):
        replay(targets.VLLM, scenario.shape, scenario.script)


@pytest.mark.vllm_interface
def test_an_offloading_connector_that_does_not_wait_for_its_copies_is_found(monkeypatch):
    script: Script = [
        {"do": "hold", "rank": 0, "operation": "put"},
        {"do": "add", "name": "a", "blocks": "abc", "tail": 1, "tokens": 2},
        {"do": "steps", "count": 4},
        {"do": "add", "name": "b", "blocks": "defghi", "tail": 1, "tokens": 2},
        {"do": "steps", "count": 4},
        {"do": "finish"},
        {"do": "recall", "blocks": "abc"},
    ]
    shape = dataclasses.replace(RECALL.shape, num_blocks=9)
    assert replay(targets.OFFLOADING, shape, script) is None
    monkeypatch.setattr(Copier, "wait", lambda _self, _jobs: None)
    violation = replay(targets.OFFLOADING, shape, script)
    assert violation is not None
    assert violation.name == "blocks-held-during-dma"


def test_another_connector_meets_damage_only_on_request(monkeypatch, capsys):
    monkeypatch.setattr(runner, "SCENARIOS", [FLIP])
    target = "kvledger_conformance.connectors.naive:NaiveConnector"
    call = ["--target", target, "--extra", '{"master_address": "{address}"}', "--no-shrink"]
    assert cli.main([*call, "--machines", "damage"]) == cli.EXIT_HOLDS
    assert "(--damage)" in capsys.readouterr().out
    assert cli.main([*call, "--machines", "none", "--damage", "all"]) == cli.EXIT_BROKEN
    assert "=> wrong-objects-refused" in capsys.readouterr().out


def test_the_table_tells_holds_from_broken_and_from_not_checked(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(runner, "SCENARIOS", [FLIP, RECALL])
    calls = ["kvledger --damage none", "kvledger", "vllm --no-shrink", "offloading-connector"]
    files = [tmp_path / f"{number}.json" for number in range(len(calls))]
    for call, file in zip(calls, files, strict=True):
        cli.main(["--target", *call.split(), "--machines", "none", "--json", str(file)])
    capsys.readouterr()
    assert cli.main(["guarantees", *map(str, files)]) == cli.EXIT_HOLDS
    page = capsys.readouterr().out
    assert "| `wrong-objects-refused` | holds (2) | **broken** (3) | not checked |" in page
    assert "| `store-is-used` | holds (1, 2) | holds (3) | holds (4) |" in page
    assert (
        f"| 3 | `kvledger-conformance --target vllm --vllm {compat.VLLM_VERSION} --machines none --no-shrink`" in page
    )

    older = json.loads(files[0].read_text())
    del older["not_checked"]
    files[0].write_text(json.dumps(older))
    assert cli.main(["matrix", str(files[0])]) == cli.EXIT_HOLDS
    assert cli.main(["guarantees", str(files[0])]) == cli.EXIT_USAGE
