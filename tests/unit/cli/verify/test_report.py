"""The verdict of `kvledger verify`: rounding passes, wrong KV fails, and what proves nothing is not checked."""

import dataclasses
import json
import random
from pathlib import Path

import numpy as np
import pytest

from kvledger.cli.verify.engine import IMPOSSIBLE, cause_in
from kvledger.cli.verify.hashes import Layer
from kvledger.cli.verify.prompts import Shape
from kvledger.cli.verify.report import Report
from kvledger.cli.verify.verdict import DISK, MEMORY, Answer, Trial, distance
from tests.support.earlier import changed_fields

PROMPT, HIT = 99, 96


def layer(hashes="abc", head=0, error=0.0):
    """Each letter is the hash of a block, and a space is a block that the rank lacks."""
    values = np.random.default_rng(head).normal(size=256).astype(np.float32) * (1 + error)
    return Layer({block: letter for block, letter in enumerate(hashes) if letter != " "}, values)


def ranks(*layers):
    return [{"attn": one} for one in layers]


def answer(*, own=0, store=0, disk=0, error=0.0, chance=None, held=None):
    """A simulated model that picks the likeliest token. `error` is the spread of a random change to each log probability."""
    chance = chance or random.Random(1)
    tokens, logprobs = [], []
    for _ in range(16):
        model = random.Random(str(tokens))
        scores = {token: model.gauss(-8, 2) + chance.gauss(0, error) for token in range(100)}
        likeliest = sorted(scores, key=scores.get, reverse=True)[:10]
        tokens.append(likeliest[0])
        logprobs.append({token: scores[token] for token in likeliest})
    counts = {"computed": PROMPT - own - store, "from_prefix_cache": own, "from_store": store}
    counts |= {"from_tiers": {MEMORY: store - disk, DISK: disk}, "held": held or ranks(layer())}
    return Answer(tokens=tokens, logprobs=logprobs, first_token_s=0.02 if store else 0.5, **counts)


def trial(*, rounding=0.0, wrong=0.0, seed=0, loaded=None, from_disk=None, **changes):
    chance = random.Random(seed)
    loaded = loaded or [answer(store=HIT, error=rounding + wrong, chance=chance) for _ in range(2)]
    made = Trial(
        name="a prompt",
        engine=0,
        prompt_tokens=PROMPT,
        computed=answer(),
        own=[answer(own=HIT, error=rounding, chance=chance) for _ in range(3)],
        loaded={MEMORY: loaded} | ({DISK: from_disk} if from_disk else {}),
        other_prefix=answer(error=2.0),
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
    assert any(hit.tokens != own.tokens for one in trials for hit in one.loaded[MEMORY] for own in one.own)
    assert outcome(*trials) == ("pass", 0)


@pytest.mark.parametrize(("rounding", "wrong"), [(0.0, 0.02), (0.1, 1.0)])
def test_wrong_answers_to_one_prompt_fail_although_the_bytes_are_equal(rounding, wrong):
    assert outcome(trial(rounding=rounding), trial(rounding=rounding, wrong=wrong, seed=1)) == ("fail", 1)


def test_equal_tokens_do_not_hide_other_probabilities():
    wrong = trial(wrong=0.02)
    assert any(hit.tokens == wrong.own[0].tokens for hit in wrong.loaded[MEMORY])
    assert min(distance(hit, wrong.own[0]) for hit in wrong.loaded[MEMORY]) > 0.01


def test_an_answer_without_numbers_fails():
    broken = dataclasses.replace(answer(store=HIT), tokens=[0], logprobs=[{0: IMPOSSIBLE}])
    assert outcome(trial(loaded=[broken] * 3)) == ("fail", 1)


def named(own, loaded):
    """The rank and blocks of each difference, if one of the two hits has the `loaded` layers. All answers are equal."""
    hits = [answer(store=HIT, held=ranks(*layers)) for layers in (own, loaded)]
    report = Report(trials=[trial(own=[answer(own=HIT, held=ranks(*own))] * 3, loaded=hits)])
    found = [(wrong["rank"], wrong["blocks"]) for wrong in report.as_json()["prompts"][0]["wrong_blocks"]]
    assert report.exit_code() == (1 if found else 0)
    return found


@pytest.mark.parametrize(("hashes", "blocks"), [("aXc", [1]), ("bac", [0, 1]), (" bc", [0])])
def test_other_bytes_in_a_single_hit_fail_and_are_named(hashes, blocks):
    assert named([layer("xyz", head=1), layer()], [layer("xyz", head=1), layer(hashes)]) == [(1, blocks)]


def test_a_block_that_vllms_own_hit_does_not_need_may_have_any_bytes():
    assert named([layer(" bc")], [layer("Xbc")]) == []


@pytest.mark.parametrize(("other", "found"), [({"error": 0.01}, []), ({"head": 1}, [(0, [1]), (1, [0, 2])])])
def test_a_rank_may_get_the_bytes_of_another_only_if_they_differ_by_rounding(other, found):
    assert named([layer("abc"), layer("ABC", **other)], [layer("aBc")] * 2) == found


def test_wrong_bytes_from_the_disk_fail_although_the_memory_gave_no_hit(capsys):
    from_disk = [answer(store=HIT, disk=HIT, held=ranks(layer("abX")))] * 2
    report = Report(tiers=[MEMORY, DISK], trials=[trial(loaded=[answer()] * 5, from_disk=from_disk)])
    report.show()
    assert "Wrong bytes in 'a prompt': rank 0, layer attn, block 2 (from disk)" in capsys.readouterr().out
    assert report.exit_code() == 1


def test_the_json_has_the_fields_of_earlier_releases():
    """The second trial is a conversation: vLLM's own cache has its earlier turns."""
    sizes = {"block": 16, "hit_unit": 16, "max_model_len": 99, "step_tokens": 99, "vocabulary": 100, "block_bytes": 64}
    shape = Shape(windows=[8], has_state=False, has_draft=False, replay_tokens=0, **sizes)
    trials = [trial(), trial(computed=answer(own=32))]
    report = Report(store="a store", shape=shape, trials=trials, warnings=["a warning"], log=Path("log"))
    assert changed_fields("kvledger verify", report.as_json()) == set()


@pytest.mark.parametrize("error", [0.0, 2.0])
def test_the_difference_of_another_prefix_is_measured_and_decides_nothing(error):
    other = answer(error=error)
    [prompt] = Report(trials=[trial(other_prefix=other)]).as_json()["prompts"]
    assert (prompt["difference_of_other_prefix"], prompt["verdict"]) == (distance(other, answer()), "pass")


PROVES_NOTHING = {
    "no hit in the store": {"loaded": [answer()] * 5},
    "a shorter hit in the store": {"loaded": [answer(store=64)] * 5},
    "a store answer from vLLM's cache": {"loaded": [answer(own=HIT)] * 5},
    "half of it from vLLM's cache": {"loaded": [answer(own=32, store=64)] * 5},
    "no own hit": {"own": [answer()] * 4, "loaded": [answer()] * 5},
    "an own answer from the store": {"own": [answer(store=HIT)] * 4},
    "vLLM's cache was filled by the store": {"computed": answer(store=HIT)},
    "a hit of the memory from the disk": {"loaded": [answer(store=HIT, disk=32)] * 5},
    "a hit of the disk from the memory": {"from_disk": [answer(store=HIT)] * 5},
    "ranks that see no block": {"own": [answer(own=HIT, held=[{}])] * 3},
    "ranks that see only zeros": {"own": [answer(own=HIT, held=ranks(layer(error=-1)))] * 3},
    "own hits with other bytes": {"own": [answer(own=HIT), answer(own=HIT, held=ranks(layer("abX")))]},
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
        *(
            (
                [
                    "(EngineCore pid=2) WARNING 12-26 [a.py:1] Traceback (most recent call last):",
                    "(EngineCore pid=2) WARNING 12-26 [a.py:1] an.optional.Failure: harmless",
                    "(EngineCore pid=2) ERROR 12-26 [b.py:2] Traceback (most recent call last):",
                    "(EngineCore pid=2) ERROR 12-26 [b.py:2]     raise",
                    f"(EngineCore pid=2) ERROR 12-26 [b.py:2] {cause}",
                    "(APIServer pid=1) EngineDeadError: See stack trace (above) for the root cause.",
                ],
                cause,
            )
            for cause in ("torch._inductor.exc.InvalidCxxCompiler: No working C++ compiler found", "AssertionError")
        ),
        (["loading weights"], "loading weights"),
    ],
)
def test_the_cause_of_a_failed_start_is_found_in_the_log(log, cause):
    assert cause_in(log) == cause


def test_the_json_has_no_time_without_a_hit_for_a_prompt_that_always_hits():
    report = Report(trials=[trial(), trial(computed=answer(own=32))])
    assert [one["computed_s"] is None for one in report.as_json()["prompts"]] == [False, True]
