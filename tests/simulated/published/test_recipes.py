"""A chat with each published recipe: kvledger computes as much as vLLM's in-tree connector, and its hits are right."""

import json

import pytest

from tests.simulated.published.client import running_trials
from tests.simulated.published.recipes import STORE_RECIPES
from tests.simulated.published.table import PAGE
from tests.support.releases import since

pytestmark = [pytest.mark.starts_first, since(36)]

LONG_CHAT = [14100, 16400, 18700, 21000, 23300, 25600]
"""The tokens of each prompt."""
SHORT_CHAT = [length // 10 for length in LONG_CHAT]
LONG_COMPUTED = 11560
"""The tokens that vLLM computes without a connector, in all turns after the first."""
SHORT_COMPUTED = {"DeepSeek V4 Pro": 1540, "MiniMax-M3": 1412}


def _distinct_recipes() -> list[str]:
    """The first of all recipes that load from the store and give the simulation the same cache and steps."""
    first = {}
    for recipe in STORE_RECIPES.values():
        if recipe.loads:
            flags = json.dumps(recipe.simulated_flags, sort_keys=True)
            first.setdefault((recipe.deployment, flags, recipe.has_nixl), recipe.name)
    return list(first.values())


CHATS = _distinct_recipes()


@pytest.fixture(scope="module")
def trials(tmp_path_factory):
    with running_trials(tmp_path_factory.mktemp("recipes")) as trials:
        yield trials


@pytest.fixture(params=CHATS)
def recipe(request):
    return STORE_RECIPES[request.param]


def has_long_chat(recipe):
    """Without DCP each rank marks every token, which takes long. The blocks are then small enough for the short chat."""
    return recipe.deployment.ranks == recipe.deployment.context_ranks


@pytest.fixture
def report(recipe, trials):
    """The reports of both functions of `chat`, in one dictionary."""
    deployment = recipe.deployment
    arguments = {"name": recipe.name, "lengths": LONG_CHAT if has_long_chat(recipe) else SHORT_CHAT}
    others = trials.ask("tests.simulated.published.chat:without_kvledger", deployment, arguments=arguments)
    # No kernel runs, so computing takes no time, and every load would be declined.
    ours = trials.ask(
        "tests.simulated.published.chat:with_kvledger", deployment, arguments=arguments, decline_slow_loads="false"
    )
    return others | ours


def wrong_marks(turns):
    return [place for turn in turns for place in turn["wrong"]]


def test_both_references_have_right_hits(report):
    """An in-tree connector that never hits in this simulation would be easy to match."""
    first, *later = report["own"]
    assert all(turn["computed"] < first["computed"] for turn in later)
    assert all(turn["loaded"] for turn in report["in_tree"][1:])
    assert wrong_marks(report["own"] + report["in_tree"]) == []


@pytest.mark.parametrize("reference", ["in_tree", "own"])
def test_each_turn_computes_as_much_as_the_reference(report, reference):
    for turn, expected in zip(report["kvledger"], report[reference], strict=True):
        assert turn["computed"] == expected["computed"]


def test_each_later_turn_gets_right_bytes_from_the_store(report):
    assert all(turn["loaded"] for turn in report["kvledger"][1:])
    assert wrong_marks(report["kvledger"] + report["warm"]) == []


def test_a_chat_counts_no_fault(report):
    assert report["faults"] == {}


def test_the_later_turns_compute_little_more_than_their_new_tokens(recipe, report):
    """A simulation that loses hits everywhere would still give three equal results."""
    expected = LONG_COMPUTED if has_long_chat(recipe) else SHORT_COMPUTED[recipe.deployment.model]
    assert sum(turn["computed"] for turn in report["own"][1:]) == expected


def test_the_manual_counts_the_chats_and_lists_their_models():
    section = PAGE.read_text(encoding="utf-8").partition("## Published recipes\n")[2]
    *others, last = sorted({STORE_RECIPES[name].deployment.model for name in CHATS})
    assert f" serve {', '.join(others)} and {last} with " in section
    assert f"[{len(CHATS)} configurations]" in section
