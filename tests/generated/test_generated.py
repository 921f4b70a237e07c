"""Replays the stories that once failed. The search itself is `./dev generate`."""

import json
import tomllib
from pathlib import Path

import pytest

from tests.generated.__main__ import ask
from tests.generated.story import Setup
from tests.published.client import running_trials
from tests.support.releases import since

pytestmark = since(36)
FOUND = tomllib.loads(Path(__file__).with_name("found.toml").read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def replay(tmp_path_factory):
    with running_trials(tmp_path_factory.mktemp("generated")) as trials:

        def finding_of(name, twin=None):
            case = json.loads(FOUND[name]["case"])
            report = ask(trials, Setup.parse(case["setup"]), story=case["story"], twin=twin)
            assert report["refusal"] is None
            return report["finding"]

        yield finding_of


@pytest.mark.parametrize("name", FOUND)
def test_a_story_that_once_failed_passes(replay, name):
    assert replay(name) is None


@pytest.mark.parametrize(("name", "twin"), [(name, twin) for name in FOUND for twin in FOUND[name].get("twins", {})])
def test_the_story_fails_with_its_fault_put_back(replay, name, twin):
    finding = replay(name, twin)
    assert finding is not None
    assert finding["rule"] == FOUND[name]["twins"][twin], finding
