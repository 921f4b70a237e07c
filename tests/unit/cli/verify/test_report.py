"""The verdict of `kvledger verify`: rounding passes, wrong KV fails, and what proves nothing is not checked."""

import dataclasses
import json
import random

import pytest

from kvledger.cli.verify.engine import IMPOSSIBLE, cause_in
from kvledger.cli.verify.report import Report
from kvledger.cli.verify.verdict import Answer, Trial, distance

PROMPT, HIT = 99, 96


def answer(*, own=0, store=0, error=0.0, chance=None):
    """A simulated model that picks the likeliest token. `error` is the spread of a random change to each log probability."""
    chance = chance or random.Random(1)
    tokens, logprobs = [], []
    for _ in range(16):
        model = random.Random(str(tokens))
        scores = {token: model.gauss(-8, 2) + chance.gauss(0, error) for token in range(100)}
        likeliest = sorted(scores, key=scores.get, reverse=True)[:10]
        tokens.append(likeliest[0])
        logprobs.append({token: scores[token] for token in likeliest})
    counts = {"computed": PROMPT - own - store, "from_own_cache": own, "from_store": store}
    return Answer(tokens=tokens, logprobs=logprobs, first_token_s=0.02 if store else 0.5, **counts)


def trial(*, rounding=0.0, wrong=0.0, seed=0, **changes):
    chance = random.Random(seed)
    made = Trial(
        name="a prompt",
        engine=0,
        prompt_tokens=PROMPT,
        computed=answer(),
        own=[answer(own=HIT, error=rounding, chance=chance) for _ in range(4)],
        loaded=[answer(store=HIT, error=rounding + wrong, chance=chance) for _ in range(3)],
        control=answer(error=3.0),
    )
    return dataclasses.replace(made, **changes)


def outcome(*trials, **more):
    report = Report(trials=list(trials), **more)
    return json.loads(json.dumps(report.as_json(), allow_nan=False))["verdict"], report.exit_code()


def test_equal_hits_pass():
    assert outcome(trial()) == ("pass", 0)


@pytest.mark.parametrize("seed", range(5))
def test_noisy_kernels_pass_although_they_change_tokens(seed):
    trials = [trial(rounding=0.1, seed=10 * seed + number) for number in range(5)]
    assert any(one.loaded[0].tokens != one.own[0].tokens for one in trials)
    assert outcome(*trials) == ("pass", 0)


@pytest.mark.parametrize(("rounding", "wrong"), [(0.0, 0.02), (0.1, 1.0)])
def test_wrong_kv_in_one_prompt_fails(rounding, wrong):
    assert outcome(trial(rounding=rounding), trial(rounding=rounding, wrong=wrong, seed=1)) == ("fail", 1)


def test_equal_tokens_do_not_hide_other_probabilities():
    wrong = trial(wrong=0.02)
    assert any(hit.tokens == wrong.own[0].tokens for hit in wrong.loaded)
    assert min(distance(hit, wrong.own[0]) for hit in wrong.loaded) > 0.01


def test_an_answer_without_numbers_fails():
    broken = dataclasses.replace(answer(store=HIT), tokens=[0], logprobs=[{0: IMPOSSIBLE}])
    assert outcome(trial(loaded=[broken] * 3)) == ("fail", 1)


PROVES_NOTHING = {
    "no hit in the store": {"loaded": [answer()] * 5},
    "a shorter hit in the store": {"loaded": [answer(store=64)] * 5},
    "a store answer from vLLM's cache": {"loaded": [answer(own=HIT)] * 5},
    "half of it from vLLM's cache": {"loaded": [answer(own=32, store=64)] * 5},
    "no own hit": {"own": [answer()] * 4, "loaded": [answer()] * 5},
    "an own answer from the store": {"own": [answer(store=HIT)] * 4},
    "vLLM's cache was filled by the store": {"computed": answer(store=HIT)},
    "an answer that ignores the prefix": {"control": answer()},
    "noise as large as wrong KV": {"rounding": 3.0},
    "one odd hit": {"loaded": [answer(store=HIT), answer(store=HIT), answer(store=HIT, error=1.0)]},
}


@pytest.mark.parametrize("case", PROVES_NOTHING)
def test_what_proves_nothing_is_not_checked(case):
    assert outcome(trial(), trial(**PROVES_NOTHING[case])) == ("not checked", 3)


def test_a_late_lookup_or_a_shorter_first_own_hit_does_no_harm():
    own = [answer(own=64, error=1.0), *[answer(own=HIT)] * 3]
    assert outcome(trial(own=own, loaded=[answer(error=1.0), *[answer(store=HIT)] * 3])) == ("pass", 0)


def test_a_check_that_ends_early_cannot_pass_but_can_fail():
    assert outcome() == ("not checked", 3)
    assert outcome(trial(), obstacle="the engine ended") == ("not checked", 3)
    assert outcome(trial(wrong=1.0), obstacle="the engine ended") == ("fail", 1)
    assert outcome(trial(), obstacle="interrupted", signal=2) == ("not checked", 130)


def test_an_engine_that_has_stopped_its_saves_fails_and_says_so():
    report = Report(trials=[trial(loaded=[answer()] * 5)], stopped_by="ranks are not copies: [0, 1]")
    assert report.exit_code() == 1
    assert "stopped all saves and loads: ranks are not copies" in report.as_json()["reason"]


def test_the_text_has_both_times_and_ends_with_the_verdict(capsys):
    Report(trials=[trial()]).show()
    lines = capsys.readouterr().out.splitlines()
    assert "500 ms without a hit, and 20 ms with a hit" in lines[-2]
    assert lines[-1].startswith("PASS")


@pytest.mark.parametrize(
    ("log", "cause"),
    [
        (["ok    the store answers", "wrong model = 'a': no such folder"], "model = 'a': no such folder"),
        (["usage: vllm serve", "vllm: error: unrecognized arguments: --x"], "error: unrecognized arguments: --x"),
        (
            [
                "(Worker pid=3) WARNING 12-26 [a.py:1] ImportError: an optional package is missing",
                "(Worker pid=3) ERROR 12-26 [b.py:2] Traceback (most recent call last):",
                "(Worker pid=3) ERROR 12-26 [b.py:2] torch.OutOfMemoryError: CUDA out of memory",
                "(APIServer pid=1) RuntimeError: Engine core initialization failed. See root cause above.",
            ],
            "torch.OutOfMemoryError: CUDA out of memory",
        ),
        (["loading weights"], "loading weights"),
    ],
)
def test_the_cause_of_a_failed_start_is_found_in_the_log(log, cause):
    assert cause_in(log) == cause
