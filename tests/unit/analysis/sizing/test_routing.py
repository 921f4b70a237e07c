"""Routing by session. A letter of a prompt is a block of 100 tokens, and a dot is one further token."""

from array import array

import pytest

from kvledger.analysis.sizing.routing import Routing, route
from kvledger.analysis.sizing.trace import Request
from kvledger.analysis.sizing.traffic import Traffic


def engines_of(prompts, sessions=None, engines="abcdefghijkl"):
    """The engines are numbered in the order of their first request."""
    requests = []
    for number, prompt in enumerate(prompts.split()):
        ids = array("Q", map(ord, prompt.rstrip(".")))
        tokens = 100 * len(ids) + prompt.count(".")
        requests.append(
            Request(number, "", tokens, 0, 100, ids.tobytes(), session=sessions[number] if sessions else "")
        )
    targets = route(Traffic(len(requests), requests.__getitem__), Routing.SESSION, engines)
    order = list(dict.fromkeys(targets))
    return "".join(str(order.index(target)) for target in targets)


CASES = {
    "appended turns": ("a b ax by axx byy", "010101"),
    "a long system prompt": ("SSSSa SSSSb SSSSc SSSSbx SSSSax SSSScx", "012102"),
    "two sessions with a short system prompt": ("Saa Sbb Saax Sbbx", "0101"),
    "a system prompt with short questions": ("SS... SS.. SS.. SS.", "0123"),
    "turns within one block": ("ab ab. ab.. ab... abc", "00000"),
    "dropped reasoning": ("abR abcR abcdR abcdeR", "0000"),
    "a retry": ("ab ab abc", "000"),
    "no full block": (". .. ...", "012"),
}


@pytest.mark.parametrize(("prompts", "engines"), CASES.values(), ids=CASES)
def test_prefixes_tell_the_sessions(prompts, engines):
    assert engines_of(prompts) == engines


def test_named_sessions_count_before_prefixes():
    assert engines_of("a ab z abc", ["one", "two", "one", ""]) == "0101"


def test_each_engine_gets_as_many_sessions():
    assert sorted(engines_of("a b c d e f g h i", engines="abc")) == list("000111222")
