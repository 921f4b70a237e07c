"""Changes that look alike need different remedies, and some have none."""

from itertools import chain

import pytest

from tests.support.commands import kvledger

START_MS = 1_800_000_000_000
STEP_MS = 10_000


def flat(parts):
    return list(chain(*parts))


def chats(fleet, make, users=4, turns=10):
    histories = [[] for _ in range(users)]
    for _ in range(turns):
        for history in histories:
            history.append(fleet.text(300, 400))
            fleet.serve(make(history))
    return fleet


def retrieval(fleet, corpus, each, order=sorted, requests=80):
    system = fleet.text(300)
    documents = [fleet.text(300, 500) for _ in range(corpus)]
    for _ in range(requests):
        chosen = order(fleet.chance.sample(range(corpus), each))
        fleet.serve(system + flat(documents[number] for number in chosen) + fleet.text(30))
    return fleet


def with_nonce(fleet, position, rest=1000):
    """Returns the `make` of an application."""
    before, after = fleet.text(position), fleet.text(rest)
    return lambda history: before + fleet.text(6) + after + flat(history)


@pytest.mark.parametrize(
    ("corpus", "each", "order"), [(80, 4, sorted), (80, 4, list), (500, 4, sorted), (60, 8, sorted)]
)
def test_different_documents_get_no_verdict(fleets, corpus, each, order):
    fleet = retrieval(fleets(), corpus, each, order)
    report = fleet.explain()
    assert (report["verdict"], report["changes"], report["groups"]) == (None, [], [])
    assert {(row["cause"], row["detail"]) for row in report["causes"]} == {("new", ""), ("changed", "in_other_prompts")}
    assert "as retrieved documents do" in kvledger("explain", fleet.directory).stdout


@pytest.mark.parametrize(("corpus", "each"), [(8, 4), (12, 4), (80, 2)])
def test_sorted_documents_never_get_the_advice_to_sort(fleets, corpus, each):
    verdict = retrieval(fleets(), corpus, each).explain()["verdict"]
    assert verdict is None or "order" not in verdict["remedy"]


@pytest.mark.parametrize(("corpus", "each"), [(5, 5), (10, 10), (6, 5)])
def test_shuffled_documents_get_the_advice_to_sort(fleets, corpus, each):
    verdict = retrieval(fleets(), corpus, each, list, requests=30).explain()["verdict"]
    assert "in one order" in verdict["remedy"]


def test_shuffled_tools_get_the_advice_to_sort_even_before_a_long_history(fleets):
    fleet = fleets()
    system, tools, task = fleet.text(300), [fleet.text(150) for _ in range(12)], fleet.text(15_000)
    chats(fleet, lambda history: system + flat(fleet.chance.sample(tools, 12)) + task + flat(history), turns=3)
    assert "in one order" in fleet.explain()["verdict"]["remedy"]


@pytest.mark.parametrize(("slides", "remedy"), [(False, "fixed text first"), (True, "removes text")])
def test_a_text_that_each_turn_repeats_is_no_reordering(fleets, slides, remedy):
    fleet = fleets()
    system, boilerplate, make = fleet.text(500), fleet.text(150), with_nonce(fleet, 200)

    def with_boilerplate(history):
        turns = [turn + boilerplate for turn in history]
        return system + flat(turns[-4:]) if slides else make(turns)

    assert remedy in chats(fleet, with_boilerplate).explain()["verdict"]["remedy"]


def test_a_nonce_is_found_although_most_of_each_prompt_is_new(fleets):
    fleet = fleets()
    make = with_nonce(fleet, 200)
    for _ in range(20):
        fleet.serve(make([fleet.text(3000)]))
    assert fleet.explain()["verdict"]["position"] == 200


@pytest.mark.parametrize("varying", [(20, 80), (200, 600), (2000, 4000)])
def test_fixed_text_after_varying_text_should_come_first(fleets, varying):
    fleet = fleets()
    system, rubric = fleet.text(40), fleet.text(1200)
    for _ in range(25):
        fleet.serve(system + fleet.text(*varying) + rubric)
    verdict = fleet.explain()["verdict"]
    assert (verdict["position"], "Put the fixed text first" in verdict["remedy"]) == (40, True)


def test_a_summary_request_should_keep_the_system_prompt(fleets):
    fleet = fleets()
    system, instruction = fleet.text(1000), fleet.text(80)

    def make(history):
        if len(history) > 7:
            fleet.serve(instruction + flat(history[:-1]))
            history[:-1] = [fleet.text(300)]
        return system + flat(history)

    assert "Keep the conversation's system prompt" in chats(fleet, make, turns=14).explain()["verdict"]["remedy"]


@pytest.mark.parametrize(("system_tokens", "kept_turns"), [(500, 4), (500, 2), (60, 4)])
def test_a_sliding_history_removes_text(fleets, system_tokens, kept_turns):
    fleet = fleets()
    system = fleet.text(system_tokens)
    verdict = chats(fleet, lambda history: system + flat(history[-kept_turns:])).explain()["verdict"]
    assert (verdict["position"], "removes text" in verdict["remedy"]) == (system_tokens, True)


def test_a_change_that_moves_is_not_blamed_on_one_place(fleets):
    """Each turn masks one more tool result, so seven positions from 560 to 968 cost about the same."""
    fleet = fleets(block=32)
    system, mask = fleet.text(500), fleet.text(8)
    chats(fleet, lambda history: system + flat(turn[:60] + mask for turn in history[:-3]) + flat(history[-3:]))
    report = fleet.explain()
    verdict = report["verdict"]
    assert (verdict["position"], "position varies" in verdict["text"]) == (None, True)
    assert "removes text" in verdict["remedy"]
    for change in report["changes"]:
        positions = sum(change["position"] <= position < change["end"] for position in range(560, 969, 68))
        assert change["share"] < (positions + 0.3) / 7 * verdict["share"]


def applications(fleet, *positions):
    """They take turns. Returns the position of each request's change."""
    makes = [with_nonce(fleet, position, rest=3000 - 500 * number) for number, position in enumerate(positions)]
    for _ in range(12):
        for make in makes:
            fleet.serve(make([fleet.text(300)]))
    return positions * 12


@pytest.mark.parametrize("positions", [(80, 100, 900), (900, 920, 10), (300, 300, 12)])
def test_each_application_has_its_group_and_its_own_examples(fleets, positions):
    fleet = fleets()
    of_requests = applications(fleet, *positions)
    report = fleet.explain()
    assert [(group["requests"], group["verdict"]["position"]) for group in report["groups"]] == [
        (12, position) for position in positions
    ]
    assert {change["position"] for change in report["changes"]} == set(positions)
    for group in report["groups"]:
        earlier, later = ((at_ms - START_MS) // STEP_MS for at_ms in group["verdict"]["examples"])
        assert (later - earlier, of_requests[later]) == (len(positions), group["verdict"]["position"])
    text = kvledger("explain", fleet.directory).stdout
    assert (text.count("\nGroup "), text.count("  Examples: the requests that arrived at 2027-01-15")) == (3, 3)
    assert report["verdict"]["remedy"].startswith("Start with group 1.")


def test_a_prefix_without_an_id_still_makes_one_group(fleets):
    fleet = fleets()
    system = fleet.text(100)
    for document in [fleet.text(2000) for _ in range(4)] * 6:
        fleet.serve(system + fleet.text(20, 80) + document)
    [group] = fleet.explain()["groups"]
    assert (group["requests"], group["verdict"]["position"]) == (24, 100)


@pytest.mark.parametrize("flags", [[], ["--by-tenant"]])
def test_retrieved_documents_do_not_hide_the_nonce_of_a_smaller_application(fleets, flags):
    fleet = fleets()
    applications(fleet, 12)
    report = retrieval(fleet, 80, 4).explain(*flags)
    assert {split["verdict"]["position"] for split in [report, *report["groups"], *report["tenants"]]} == {12}


def test_many_unrelated_prompts_neither_hide_an_application_nor_change_the_totals(fleets, monkeypatch):
    monkeypatch.setattr("kvledger.analysis.misses.groups.MOST_OPEN", 8)
    fleet = fleets()
    for _ in range(50):
        fleet.serve(fleet.text(300))
    applications(fleet, 12)
    report = fleet.explain()
    assert (report["requests"], [group["requests"] for group in report["groups"]]) == (62, [12])
