"""kvledger as a child of vLLM's real MultiConnector: its role, its answers, and the check of the outer configuration."""

import dataclasses
from types import SimpleNamespace

import pytest
from prometheus_client import Counter, Gauge, Histogram
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector, MultiKVConnectorPromMetrics

from kvledger import plugin
from kvledger.cli.doctor import without_vllm
from kvledger_conformance.engine.compat import RELEASE, STATE
from kvledger_conformance.suite import targets
from kvledger_conformance.suite.driver import driving
from kvledger_conformance.suite.scenarios import SCENARIOS
from tests.support.live import FaultyConnector
from tests.support.releases import since

pytestmark = [pytest.mark.vllm_contract, pytest.mark.vllm_interface]

PROMPT = list(range(100, 123))
OF_A_PRODUCER = [one for one in SCENARIOS if one.id.startswith("async/producer-")]
NO_LOOKUPS = {"enable_lookup": False}


def child(name, role="kv_both", **settings):
    return {"kv_connector": name, "kv_role": role, "kv_connector_extra_config": settings}


def multi(*children, **fields):
    return child("MultiConnector", connectors=list(children)) | fields


def as_child(alone, role):
    """The suite's target `alone` under MultiConnector."""

    def prepare(setup):
        settings = alone.prepare(setup) | alone.extra(setup.address)
        return {"connectors": [child(alone.class_name, role, **settings) | {"kv_connector_module_path": alone.module}]}

    outer = {"module": MultiConnector.__module__, "class_name": "MultiConnector"}
    return dataclasses.replace(alone, **outer, prepare=prepare, extra=lambda _: {})


@pytest.mark.parametrize("target", ["kvledger", "kvledger-direct"])
@pytest.mark.parametrize("outer_role", ["kv_producer", "kv_both"])
@pytest.mark.parametrize("scenario", OF_A_PRODUCER, ids=["stopped", "aborted"])
def test_a_producer_loads_right_kv_while_an_ended_request_has_a_step_in_flight(target, outer_role, scenario):
    shape = dataclasses.replace(scenario.shape, role=outer_role)
    with driving(as_child(targets.find(target), "kv_producer"), shape) as driver:
        driver.run(scenario.script)  # wrong KV raises
        driver.end()
        role_that_counts = outer_role if RELEASE < (0, 34) else "kv_producer"
        assert driver.engine.scheduler.defer_block_free == (role_that_counts == "kv_both")
        assert driver.engine.loaded.get("b") == 12


@pytest.mark.parametrize("saves_answers", [False, True])
def test_without_lookups_a_sibling_is_asked_only_for_what_follows_the_attention_blocks(
    engines, monkeypatch, saves_answers
):
    """MultiConnector asks all children about the same hit, so this test watches what kvledger is asked."""
    engine = engines(windows=(None, STATE), role="kv_consumer", save_decode_cache=saves_answers, **NO_LOOKUPS)
    engine.serve("first", PROMPT)
    asked, match = [], engine.connector.get_num_new_matched_tokens

    def watched(request, own_hit):
        asked.append(own_hit)
        return match(request, own_hit)

    monkeypatch.setattr(engine.connector, "get_num_new_matched_tokens", watched)
    engine.serve("fork", [*PROMPT[:13], 7, 8, 9])
    assert asked == [12]
    engine.assert_right()


@pytest.mark.parametrize(("is_divergent", "hit"), [(False, 8), (True, 0)])
def test_with_lookups_divergent_hits_would_lose_a_stored_state(engines, monkeypatch, is_divergent, hit):
    if is_divergent:
        monkeypatch.setattr(FaultyConnector, "supports_divergent_local_hybrid_hits", True)
    reader, writer = engines(windows=(None, STATE)), engines(windows=(None, STATE))
    reader.serve("attention blocks", PROMPT)
    writer.serve("state", PROMPT[:9], max_tokens=1)
    assert reader.serve("fork", [*PROMPT[:13], 7, 8, 9]) == hit
    reader.assert_outputs()


@since(36)
@pytest.mark.parametrize(("settings", "is_canonical"), [(NO_LOOKUPS, True), ({}, False)])
def test_without_lookups_a_sibling_keeps_its_canonical_kv(settings, is_canonical):
    plugin.register()
    config = multi(child("SimpleCPUOffloadConnector", canonical_kv=True), child(plugin.NAME, **settings))
    assert MultiConnector.only_restores_canonical_kv(KVTransferConfig(**config)) == is_canonical


def doctor_says(config, word):
    """The lines with this word, of the checks that `doctor` and `serve` share."""
    return [finding.line() for finding in without_vllm(config, {}) if word in finding.text]


@pytest.mark.parametrize("policy", [{}, {"kv_load_failure_policy": "fail"}])
@pytest.mark.parametrize(("settings", "refusals"), [(NO_LOOKUPS, 0), ({}, 1)])
def test_the_commands_refuse_the_policy_fail_only_if_kvledger_loads(policy, settings, refusals):
    config = multi(child("NixlConnector"), child(plugin.NAME, "kv_consumer", **settings), **policy)
    verdicts = [line.split()[0] for line in doctor_says(config, "kv_load_failure_policy")]
    assert verdicts == ["wrong"] * refusals


def fails_on_a_child_without_metrics():
    """vLLM's issue 43828. MooncakeConnector is such a child in the releases that have the bug."""
    config = SimpleNamespace(kv_transfer_config=None)
    kinds = {kind: kind for kind in (Counter, Gauge, Histogram)}
    try:
        MultiKVConnectorPromMetrics(config, kinds, [], {}, {}).observe({"MooncakeConnector": {}})
    except AssertionError:
        return True
    return False


def test_the_commands_warn_of_mooncake_connector_on_the_releases_with_vllms_bug():
    config = multi(child("MooncakeConnector"), child(plugin.NAME), kv_load_failure_policy="recompute")
    assert bool(doctor_says(config, "43828")) == fails_on_a_child_without_metrics()
