"""The suite still finds the past bugs of connectors, and its pages give the true figures."""

import re
from pathlib import Path

import pytest

from tests.conformance.past_bugs.cases import CASES, FIRST_SET, MISSED, MISSED_BY_MACHINES, SECOND_SET
from tests.conformance.past_bugs.measure import measure

FOLDER = Path(__file__).with_name("past_bugs")


@pytest.mark.deep
@pytest.mark.timeout(2400)  # one case first installs another vLLM
@pytest.mark.parametrize("name", CASES)
def test_a_past_bug_is_there_and_is_found(name):
    outcome = measure(CASES[name])
    assert outcome.confirmed
    assert outcome.errors == []
    assert outcome.is_found == (name not in MISSED), outcome
    assert bool(outcome.by_machine) == (name not in MISSED_BY_MACHINES), outcome


def test_the_cases_are_the_chosen_ones():
    assert {name: "held out" if case.held_out else "open" for name, case in CASES.items()} == FIRST_SET | SECOND_SET


def test_the_pages_agree_with_the_cases():
    table = re.findall(
        r"^\| (\S+-\d+) \|.*\| ([^|]*?) ?\| (\w+) \| (\w+) \|$", (FOLDER / "README.md").read_text(), re.MULTILINE
    )
    word = {True: "found", False: "missed"}
    assert sorted((name, bool(unseen), *today) for name, unseen, *today in table) == sorted(
        (name, SECOND_SET.get(name) == "held out", word[name not in MISSED], word[name not in MISSED_BY_MACHINES])
        for name in CASES
    )
    unseen = [result for _, result, *_ in table if result]
    in_time = sum(int(seconds) <= 60 for result in unseen for seconds in re.findall(r"after (\d+) s", result))
    page, readme = ((FOLDER.parents[2] / name).read_text() for name in ("conformance/README.md", "README.md"))
    assert f"found {in_time} of those {len(unseen)} within a minute" in page
    assert f"finds {len(CASES) - len(MISSED)} of the {len(CASES)}" in page
    assert f"find {len(FIRST_SET.keys() - MISSED_BY_MACHINES)} of the first {len(FIRST_SET)}" in page
    assert f"[{in_time} of {len(unseen)} bugs that it had never seen]" in readme
    assert f"finds {len(CASES) - len(MISSED)} of the {len(CASES)} " in readme
