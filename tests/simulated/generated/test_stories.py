"""The parts of the generated test that need no engine."""

import json

import pytest

from tests.simulated.generated import draws
from tests.simulated.generated.account import Account
from tests.simulated.generated.shrink import shrink
from tests.simulated.generated.story import Setup, Turn, as_json, texts_of

SIZES = draws.Sizes(units=[16, 64], longest_prompt=600, draft_tokens=2)


def drawn(seed):
    setup = draws.example(draws.setups(), seed)
    return setup, draws.example(draws.stories(setup, SIZES), seed)


def test_a_seed_decides_the_case():
    assert drawn("a") == drawn("a") != drawn("b")


def test_examples_also_have_the_first_value_of_a_choice():
    choice = draws.weighted({"first": 1, "second": 1})
    assert {draws.example(choice, str(seed)) for seed in range(20)} == {"first", "second"}


def test_a_replay_gets_the_same_case():
    setup, story = drawn("a")
    setup_json, story_json = json.loads(json.dumps(as_json([setup, story])))
    again = [Turn(**turn) for turn in story_json]
    assert Setup.parse(setup_json).deployment == setup.deployment
    assert texts_of(again, 0) == texts_of(story, 0)


def test_a_story_shrinks_to_what_its_failure_needs():
    story = [
        Turn(adds=50, crowded=True),
        Turn(parent=0, keeps=51, adds=90, answer=30, engine=1, aborted="loading", reuses_id=True),
        Turn(parent=1, keeps=100, adds=9),
    ]
    short = shrink(story, lambda candidate: any(turn.aborted for turn in candidate), limit_s=60)
    assert short == [Turn(adds=1, aborted="loading")]


@pytest.mark.parametrize(
    ("in_program", "slots", "loading", "excused"),
    [(True, 1, {1}, [1]), (False, 1, {1}, []), (True, 3, {1}, []), (True, 1, set(), [])],
)
def test_a_reset_excuses_only_a_programs_loading_adapter_that_may_lack_a_slot(in_program, slots, loading, excused):
    setup = {"deployment": {"model": "gpt-oss 120B", "ranks": 1}, "flags": {"max_loras": slots}, "trains": True}
    account = Account(Setup.parse(setup | {"in_program": in_program}), lambda: loading)
    account.cache_reset(is_done=True)
    assert list(filter(account.may_bypass, (0, 1, 2))) == excused
