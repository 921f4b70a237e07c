"""Wherever the suite tells of a broken property, it says how to mend it."""

import dataclasses
import json
import re
from pathlib import Path
from xml.etree import ElementTree

import pytest
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1

import kvledger_conformance
from kvledger_conformance import testing
from kvledger_conformance.properties import CONTRACT, PAIR_REMEDIES, PROPERTIES, REMEDIES, remedy
from kvledger_conformance.suite import junit, report, runner, summary
from tests.conformance import strangers
from tests.conformance.test_hazards import BY_ID, result_of

HELD = "blocks-held-during-dma"
NO_HOOKS = {"free_blocks", "finished_sending", "finished_recving", "kv_transfer_params"}
"""Other names of vLLM that a remedy may use."""


def outputs(result, folder):
    """All that tells of a result's findings, each as one line."""
    report.write_json(result, folder / "result.json")
    junit.write(result, folder / "result.xml")
    texts = {
        "brief": "\n".join(summary.lines(result, (), with_stories=True)),
        "verbose": "\n".join(summary.stories(result)),
        "markdown": report.markdown(result),
        "json": "Remedy: " + json.loads((folder / "result.json").read_text())["violations"][0]["remedy"],
        "junit": ElementTree.parse(folder / "result.xml").find(".//failure").text,
    }
    return {name: " ".join(text.split()) for name, text in texts.items()}


def lacking(sentence, result, folder):
    return [name for name, text in outputs(result, folder).items() if f"Remedy: {sentence}" not in text]


def test_each_property_has_one_sentence_that_names_a_hook_of_vllm():
    assert REMEDIES.keys() == PROPERTIES.keys() > PAIR_REMEDIES.keys()
    for sentence in (*(REMEDIES[name] for name in CONTRACT), *PAIR_REMEDIES.values()):
        hooks = set(re.findall(r"\w+_\w+|shutdown", sentence)) - NO_HOOKS
        assert hooks, sentence
        assert hooks <= set(dir(KVConnectorBase_V1))
        assert sentence.index(".") == len(sentence) - 1


def test_a_pair_has_its_own_remedy_where_it_differs():
    assert remedy(HELD, {}) == remedy(HELD, {"prefill_engine": False}) == REMEDIES[HELD]
    assert remedy(HELD, {"prefill_engine": [["ranks", 1]]}) == PAIR_REMEDIES[HELD]
    assert remedy("bounded-retries", {"prefill_engine": [["ranks", 1]]}) == REMEDIES["bounded-retries"]


def test_each_output_has_the_remedy(tmp_path):
    result = result_of(strangers.ignores_preemptions, "preempt/slow-save")
    assert lacking(REMEDIES[HELD], result, tmp_path) == []
    result.findings[0].shape["prefill_engine"] = [["ranks", 1]]
    assert lacking(PAIR_REMEDIES[HELD], result, tmp_path) == []


def test_a_failed_control_has_its_remedy_behind_the_breach(tmp_path):
    result = runner.run(strangers.of(strangers.Nothing), "dev", chosen=())
    assert lacking(REMEDIES["store-is-used"], result, tmp_path) == []
    for name in ("brief", "verbose"):
        assert f"=> {result.control} Remedy: " in outputs(result, tmp_path)[name]


@pytest.mark.parametrize(
    ("target", "name"), [(strangers.ignores_preemptions, HELD), (strangers.of(strangers.Nothing), "store-is-used")]
)
def test_a_failure_in_pytest_ends_with_the_remedy(target, name):
    with pytest.raises(pytest.fail.Exception) as failure:
        testing.scenario_tests(target)(BY_ID["preempt/slow-save"])
    assert str(failure.value).endswith(f"\nRemedy: {REMEDIES[name]}")


def test_only_a_new_finding_points_to_the_example():
    result = result_of(strangers.ignores_preemptions, "preempt/slow-save")
    assert summary.EXAMPLE in summary.lines(result, (), with_stories=False)
    assert (Path(kvledger_conformance.__file__).parents[1] / summary.EXAMPLE.split()[-1]).is_file()
    result.findings = [dataclasses.replace(finding, known=True) for finding in result.findings]
    assert summary.EXAMPLE not in summary.lines(result, (), with_stories=False)
