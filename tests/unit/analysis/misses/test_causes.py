"""Conversations whose cause is known. The right size of a cause is what the same agents compute more than without that cause."""

from itertools import chain

import pytest

from kvledger.scheduler.lookup.reasons import Reason

SYSTEM = 700
REASONING = 300


def agents(fleet, rewrite=None, turns=10, **options):
    """Six agents with three tools. `rewrite` gets copies of a prompt's parts. Each turn begins with its reasoning."""
    system = fleet.text(SYSTEM)
    tools = [fleet.text(400) for _ in range(3)]
    histories = [[fleet.text(500, 1200) for _ in range(turns)] for _ in range(6)]
    for turn in range(1, turns + 1):
        for history in histories:
            parts = system.copy(), tools.copy(), history[:turn]
            if rewrite:
                rewrite(fleet, *parts)
            prompt = list(chain(parts[0], *parts[1], *parts[2]))
            fleet.serve(prompt, **{name: choose(turn) for name, choose in options.items()})
    return fleet


def nonce(fleet, system, tools, history):
    system[12:12] = fleet.chance.choices(range(10), k=fleet.chance.randint(8, 11))


def late_nonce(fleet, system, tools, history):
    system[650:660] = fleet.text(10)


def reordered_tools(fleet, system, tools, history):
    fleet.chance.shuffle(tools)


def fewer_tools(fleet, system, tools, history):
    del tools[: len(history) // 4]


def dropped_reasoning(fleet, system, tools, history):
    finished = (len(history) - 1) // 4 * 4
    history[1:finished] = [turn[REASONING:] for turn in history[1:finished]]


def oldest_turns_cut(fleet, system, tools, history):
    del history[:-5]


def tokens_of(report):
    return {" ".join([row["cause"], row["detail"]]).strip(): row["tokens"] for row in report["causes"]}


@pytest.mark.parametrize("block", [16, 128, 528])
def test_agents_that_only_append_compute_only_new_text(fleets, block):
    report = agents(fleets(block=block)).explain()
    assert (report["verdict"], list(tokens_of(report)), report["engines"]) == (None, ["new"], 2)


@pytest.mark.parametrize("block", [16, 128])
@pytest.mark.parametrize(
    ("rewrite", "position", "remedy"),
    [
        (nonce, 12, "fixed text first"),
        (late_nonce, 650, "fixed text first"),
        (reordered_tools, SYSTEM, "one order"),
        (fewer_tools, SYSTEM, "removes text"),
        (dropped_reasoning, None, "removes text"),
        (oldest_turns_cut, SYSTEM + 1200, "removes text"),
    ],
)
def test_a_change_has_its_size_position_and_remedy(fleets, block, rewrite, position, remedy):
    report = agents(fleets(block=block), rewrite).explain()
    unavoidable = agents(fleets(block=block)).computed
    verdict = report["verdict"]
    assert (verdict["cause"], set(tokens_of(report))) == ("changed", {"new", "changed"})
    if rewrite in (reordered_tools, fewer_tools):  # only two requests miss there, and they may reach two engines
        assert position - block < verdict["position"] <= position < report["changes"][0]["end"]
    else:
        assert verdict["position"] == position
    assert verdict["share"] == pytest.approx(1 - unavoidable / report["computed_tokens"], abs=0.03)
    assert remedy in verdict["remedy"]


@pytest.mark.parametrize("store_tokens", [1000, 20_000])
def test_a_small_store_evicts(fleets, store_tokens):
    report = agents(fleets(store_tokens=store_tokens)).explain()
    unavoidable = agents(fleets()).computed
    assert tokens_of(report) == pytest.approx(
        {"new": unavoidable, "evicted": report["computed_tokens"] - unavoidable}, rel=0.02
    )
    assert report["verdict"]["text"].endswith("since their last use was 59 s.")


def test_evictions_and_changes_are_told_apart_in_one_record(fleets):
    report = agents(fleets(store_tokens=15_000), dropped_reasoning).explain()
    unavoidable = agents(fleets()).computed
    in_unlimited_cache = agents(fleets(), dropped_reasoning).computed
    right = {
        "new": unavoidable,
        "changed": in_unlimited_cache - unavoidable,
        "evicted": report["computed_tokens"] - in_unlimited_cache,
    }
    assert tokens_of(report) == pytest.approx(right, abs=0.02 * report["computed_tokens"])


@pytest.mark.parametrize(("option", "detail"), [("salt", "salt"), ("adapter", "adapter"), ("epoch", "weights")])
def test_other_keys_are_named(fleets, option, detail):
    report = agents(fleets(), **{option: str}).explain()
    unavoidable = agents(fleets()).computed
    right = {"new": unavoidable, f"other_keys {detail}": report["computed_tokens"] - unavoidable}
    assert tokens_of(report) == pytest.approx(right, abs=0.01 * report["computed_tokens"])


@pytest.mark.parametrize("salted", [False, True])
def test_a_file_that_agents_read_again_is_new_text(fleets, salted):
    fleet = fleets()
    files = [fleet.text(1000, 3000) for _ in range(5)]
    prompts = [fleet.text(1500, 2500) for _ in range(6)]
    for _ in range(10):
        for agent, prompt in enumerate(prompts):
            fleet.serve(prompt, salt=str(agent) if salted else None)
            prompt.extend(fleet.text(20, 200) + fleet.chance.choice(files))
    assert fleet.explain()["verdict"] is None


def test_rollouts_that_read_the_same_files_in_one_order_only_append(fleets):
    fleet = fleets()
    prompts = [fleet.text(1500) for _ in range(6)]
    for _ in range(10):
        file = fleet.text(1000, 3000)
        for prompt in prompts:
            fleet.serve(prompt)
            prompt.extend(fleet.text(20, 40) + file)
    assert fleet.explain()["verdict"] is None


def test_a_reminder_at_the_end_of_all_prompts_has_no_fixed_position(fleets):
    fleet = fleets()
    reminder = fleet.text(400)
    verdict = agents(fleet, lambda *parts: parts[-1].append(reminder)).explain()["verdict"]
    assert (verdict["cause"], verdict["position"], "reminders" in verdict["remedy"]) == ("changed", None, True)


@pytest.mark.parametrize("tool_tokens", [40, 170])
def test_shuffled_tools_are_found_at_the_first_tool_although_most_prompts_hit_it(fleets, tool_tokens):
    def shuffle_six(fleet, system, tools, history):
        tools[:] = [tool[begin : begin + tool_tokens] for tool in tools for begin in (0, 200)]
        fleet.chance.shuffle(tools)

    assert agents(fleets(), shuffle_six).explain()["verdict"]["position"] == SYSTEM


def test_a_prompt_below_512_tokens_can_be_evicted(fleets):
    fleet = fleets(store_tokens=0)
    prompt = fleet.text(400)
    fleet.serve(prompt)
    fleet.serve(prompt + fleet.text(50))
    assert tokens_of(fleet.explain()) == {"new": 450, "evicted": 400}


def test_a_prompt_from_before_the_record_can_be_evicted(fleets):
    fleet = fleets(store_tokens=0)
    prompt = fleet.text(5000)
    fleet.serve(prompt, hit=4992, reason=Reason.FULL_HIT)
    fleet.serve(prompt[:4096] + fleet.text(1000))
    assert tokens_of(fleet.explain()) == {"new": 1008, "evicted": 4096}


@pytest.mark.parametrize(
    ("first", "second", "right"),
    [
        ({}, {"reason": Reason.NO_ANSWER}, {"not_loaded no_answer": 2048}),
        ({}, {"reason": Reason.LOAD_FAILED, "hit": 512, "stored": 2048}, {"not_loaded load_failed": 1536}),
        ({}, {"reason": Reason.TOO_SLOW, "stored": 512}, {"not_loaded too_slow": 512, "evicted": 1536}),
        ({}, {"reason": Reason.NO_STATE, "stored": 2048}, {"evicted": 2048}),
        ({"may_save": False}, {}, {"never_stored forbidden": 2048}),
        ({"seconds": 11}, {}, {"never_stored concurrent": 2048}),
        ({"seconds": 11}, {"queued_s": 1.1}, {"never_stored concurrent": 2048}),
        ({"seconds": 11}, {"queued_s": 5}, {"evicted": 2048}),
        ({"seconds": 60, "answer": [7] * 2000}, {}, {"evicted": 2048}),
        ({"seconds": 11, "hit": 512}, {}, {"never_stored concurrent": 1536, "evicted": 512}),
    ],
)
def test_why_the_second_turn_has_missed(fleets, first, second, right):
    fleet = fleets(store_tokens=0)
    prompt = fleet.text(2048)
    hit = fleet.serve(prompt, **first)
    fleet.serve(prompt + fleet.text(1000), **second)
    assert tokens_of(fleet.explain()) == {"new": 3048 - hit} | right


@pytest.mark.parametrize("question", [40, 1000])
def test_a_shared_document_has_no_state_although_nothing_was_evicted(fleets, question):
    fleet = fleets()
    shared = fleet.text(2048)
    fleet.serve(shared + fleet.text(question))
    fleet.serve(shared + fleet.text(question), hit=0, reason=Reason.NO_STATE)
    assert tokens_of(fleet.explain()) == {"new": 2048 + 2 * question, "not_loaded no_state": 2048}


@pytest.mark.parametrize(("requests", "has_verdict"), [(2, False), (20, True)])
def test_a_cold_start_gets_no_verdict(fleets, requests, has_verdict):
    fleet = fleets()
    shared = fleet.text(512)
    for _ in range(requests):
        fleet.serve(shared + fleet.text(2000), hit=0, reason=Reason.NO_STATE)
    assert bool(fleet.explain()["verdict"]) == has_verdict


def test_the_last_block_of_a_repeated_prompt_is_not_avoidable(fleets):
    fleet = fleets(block=128)
    for prompt in 9 * [fleet.text(512)]:
        fleet.serve(prompt)
    assert tokens_of(fleet.explain()) == {"new": 512 + 8 * 128}


@pytest.mark.parametrize(
    ("saves_answers", "dropped", "cause"),
    [(False, 0, "never_stored answer"), (True, 0, None), (True, REASONING, "changed")],
)
def test_an_answer_comes_back_in_the_next_prompt(fleets, saves_answers, dropped, cause):
    fleet = fleets(saves_answers=saves_answers)
    prompt = []
    for _ in range(21):
        prompt += fleet.text(300, 600)
        answer = fleet.text(1000)
        fleet.serve(prompt, answer)
        prompt += answer[dropped:]
    found = tokens_of(fleet.explain())
    del found["new"]
    assert found == pytest.approx({cause: 20 * (1000 - dropped)} if cause else {}, rel=0.1)


def test_the_tokens_of_another_image_are_new(fleets):
    fleet = fleets()
    text = fleet.text(3000)
    for _ in range(2):
        fleet.serve(fleet.text(10) + [5] * 9000 + text)
    assert tokens_of(fleet.explain())["changed"] == pytest.approx(3000, abs=700)
