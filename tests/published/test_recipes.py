"""A chat with each published recipe: kvledger computes no more than vLLM's in-tree connector, and its hits are right."""

import pytest

from tests.published import recipes_table
from tests.published.client import running_trials
from tests.support.releases import since

pytestmark = since(36)


@pytest.fixture(scope="module")
def trials(tmp_path_factory):
    with running_trials(tmp_path_factory.mktemp("recipes")) as trials:
        yield trials


@pytest.fixture(params=recipes_table.CHATS)
def report(request, trials):
    return recipes_table.report_of(trials, request.param)


def wrong_marks(turns):
    return [place for turn in turns for place in turn["wrong"]]


def test_both_references_have_right_hits(report):
    """An in-tree connector that never hits in this simulation would be easy to match."""
    first, *later = report["own"]
    assert all(turn["computed"] < first["computed"] for turn in later)
    assert all(turn["loaded"] for turn in report["in_tree"][1:])
    assert wrong_marks(report["own"] + report["in_tree"]) == []


@pytest.mark.parametrize("reference", ["in_tree", "own"])
def test_no_turn_computes_more_than_the_reference(report, reference):
    for turn, expected in zip(report["kvledger"], report[reference], strict=True):
        assert turn["computed"] <= expected["computed"]


def test_each_later_turn_gets_right_bytes_from_the_store(report):
    assert all(turn["loaded"] for turn in report["kvledger"][1:])
    assert wrong_marks(report["kvledger"] + report["warm"]) == []


def test_a_chat_counts_no_fault(report):
    assert report["faults"] == {}


def test_the_table_of_the_recipes_is_up_to_date(trials, tmp_path):
    page = recipes_table.PAGE
    renewed = tmp_path / page.name
    renewed.write_text(recipes_table.renewed_page(trials), encoding="utf-8")
    assert page.read_text(encoding="utf-8") == renewed.read_text(encoding="utf-8"), f"cp {renewed} {page}"
