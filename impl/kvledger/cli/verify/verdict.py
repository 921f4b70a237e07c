"""Judges the hits. Pure: no engine, no store, no clock.

The first test is exact: a hit from the store must have the bytes of vLLM's own hit. The second test covers what lies outside the
KV cache: the two answers may differ only as much as two own hits do, on kernels that are not reproducible to the last bit.
"""

import enum
import itertools
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from kvledger.cli.verify.hashes import Held, WrongBlocks, count_blocks, is_blank, wrong_blocks

MEMORY, DISK = "memory", "disk"
"""The tiers: the store's memory, and the disk tier."""
STORE_HITS = 2
"""From each tier. One odd answer may be rare rounding, but two are not."""
LEAST_TOLERANCE = 0.01
NOISE_FACTOR = 2.0
"""The tolerance is so many times the largest difference between two own hits."""


class Verdict(enum.Enum):
    PASS = "pass"
    FAIL = "fail"
    NOT_CHECKED = "not checked"


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """One request. The three counts are vLLM's, and say where the prompt's tokens came from."""

    tokens: list[int]
    logprobs: list[dict[int, float]]
    """For each position: the log probabilities of the likeliest tokens."""
    first_token_s: float
    computed: int
    from_prefix_cache: int
    from_store: int
    from_tiers: dict[str, int]
    """kvledger's count of the tokens that each tier gave."""
    held: Held


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """All answers to one prompt on one data parallel engine."""

    name: str
    engine: int
    prompt_tokens: int
    computed: Answer
    """In a conversation, the answer to the first turn."""
    own: list[Answer]
    loaded: dict[str, list[Answer]]
    """The answers that should have come from each tier."""
    other_prefix: Answer
    """The answer with other tokens in place of the hit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What one trial shows. A figure is None if the hits for it did not come."""

    name: str
    engine: int
    """The data parallel engine that served the prompt."""
    prompt_tokens: int
    verdict: Verdict
    reason: str
    hit_tokens: int
    computed_s: float | None
    """None if a part of the prompt was a hit, as in a conversation. The JSON has the time even then."""
    own_hit_s: float | None
    store_hit_s: float | None
    disk_hit_s: float | None
    compared_blocks: int
    wrong_blocks: list[WrongBlocks]
    same_tokens: bool | None
    """Whether every hit from the store gave the same output tokens as a hit from the local prefix cache."""
    difference: float | None
    difference_of_other_prefix: float | None
    """How much wrong KV would change the answer. This gives `difference` a scale, and has no part in the verdict."""


def distance(one: Answer, other: Answer) -> float:
    """The mean difference of the likeliest tokens' log probabilities, at the position where that is largest.

    Positions after the first unequal token do not count. Rounding may decide a near tie, and then the two texts go their own ways.
    """
    largest = 0.0
    for position, (first, second) in enumerate(zip(one.logprobs, other.logprobs, strict=False)):
        # A token that an answer does not list is at most as likely as the last token that the answer lists.
        first_floor, second_floor = min(first.values()), min(second.values())
        gaps = [abs(first.get(token, first_floor) - second.get(token, second_floor)) for token in first | second]
        largest = max(largest, statistics.fmean(gaps))
        if one.tokens[position] != other.tokens[position]:
            break
    return largest


def own_hits(answers: Sequence[Answer]) -> list[Answer]:
    """The answers whose hit came from vLLM's cache alone, and is as long as the last hit. A first hit may be shorter."""
    length = answers[-1].from_prefix_cache
    return [answer for answer in answers if answer.from_prefix_cache == length > 0 and not answer.from_store]


def store_hits(answers: Sequence[Answer], tier: str, length: int) -> list[Answer]:
    """The answers whose hit came from this tier alone, and has this length."""
    whole = [answer for answer in answers if answer.from_store == length > 0 and not answer.from_prefix_cache]
    return [answer for answer in whole if answer.from_tiers[tier] == length]


def noise(trials: Sequence[Trial]) -> float:
    """The largest difference between two own hits. All prompts count together, because rounding may differ only rarely."""
    pairs = (pair for trial in trials for pair in itertools.combinations(own_hits(trial.own), 2))
    return max(itertools.starmap(distance, pairs), default=0.0)


def tolerance(trials: Sequence[Trial]) -> float:
    return max(LEAST_TOLERANCE, NOISE_FACTOR * noise(trials))


def judge(trial: Trial, allowed: float) -> Result:
    """A trial passes only if all kinds of hits came, had one length and the same bytes, and answer alike within `allowed`."""
    own, length = own_hits(trial.own), trial.own[-1].from_prefix_cache
    by_tier = {tier: store_hits(answers, tier, length) for tier, answers in trial.loaded.items()}
    loaded = [answer for answers in by_tier.values() for answer in answers] if own else []
    wrong = []
    if loaded:
        for tier, answers in by_tier.items():
            wrong += wrong_blocks(tier, own[0].held, [answer.held for answer in answers])
    differences = [min(distance(answer, hit) for hit in own) for answer in loaded]
    verdict, reason = (
        _no_reference(trial, own)
        or _other_bytes(wrong)
        or _missing_hits(trial, by_tier, length)
        or _other_answers(differences, allowed)
        or (Verdict.PASS, "")
    )
    return Result(
        name=trial.name,
        engine=trial.engine,
        prompt_tokens=trial.prompt_tokens,
        verdict=verdict,
        reason=reason,
        hit_tokens=length,
        computed_s=trial.computed.first_token_s if trial.computed.computed == trial.prompt_tokens else None,
        own_hit_s=_median_time(own),
        store_hit_s=_median_time(by_tier[MEMORY]),
        disk_hit_s=_median_time(by_tier.get(DISK, [])),
        compared_blocks=count_blocks(own[0].held) if loaded else 0,
        wrong_blocks=wrong,
        same_tokens=all(any(answer.tokens == hit.tokens for hit in own) for answer in loaded) if loaded else None,
        difference=max(differences, default=None),
        difference_of_other_prefix=min((distance(trial.other_prefix, hit) for hit in own), default=None),
    )


def _no_reference(trial: Trial, own: list[Answer]) -> tuple[Verdict, str] | None:
    if trial.computed.from_prefix_cache or trial.computed.from_store:
        return (
            Verdict.NOT_CHECKED,
            "the first request already had a hit, so the local prefix cache may hold bytes of the store",
        )
    if len(own) < 2:
        return Verdict.NOT_CHECKED, "the local prefix cache gave no two hits of the same length"
    if is_blank(own[0].held):
        return Verdict.NOT_CHECKED, "the ranks found no KV in the blocks of vLLM's own hit; report the model"
    if changed := wrong_blocks("vLLM's cache", own[0].held, [answer.held for answer in own]):
        return (
            Verdict.NOT_CHECKED,
            f"vLLM's own hits differ from each other in {changed[0].describe()}; report the model",
        )
    return None


def _other_bytes(wrong: list[WrongBlocks]) -> tuple[Verdict, str] | None:
    if not wrong:
        return None
    more = f", and in {len(wrong) - 1} more places" if len(wrong) > 1 else ""
    return Verdict.FAIL, f"the bytes from the store differ from vLLM's own hits in {wrong[0].describe()}{more}"


def _missing_hits(trial: Trial, by_tier: dict[str, list[Answer]], length: int) -> tuple[Verdict, str] | None:
    for tier, hits in by_tier.items():
        if len(hits) < STORE_HITS:
            lengths = ", ".join(str(answer.from_tiers[tier]) for answer in trial.loaded[tier])
            return Verdict.NOT_CHECKED, f"vLLM's own hit has {length} tokens, but the store's {tier} gave {lengths}"
    return None


def _other_answers(differences: list[float], allowed: float) -> tuple[Verdict, str] | None:
    wrong = sum(difference > allowed for difference in differences)
    counted = f"{wrong} of {len(differences)} answers after a hit from the store"
    figures = f"by up to {max(differences):.3g} in log probability, and {allowed:.3g} is allowed"
    if wrong > 1:
        return Verdict.FAIL, f"{counted} differ from vLLM's own hits {figures}"
    if wrong:
        return Verdict.NOT_CHECKED, f"{counted} differs {figures}; that may be rare rounding, so run the check again"
    return None


def _median_time(answers: list[Answer]) -> float | None:
    return statistics.median(answer.first_token_s for answer in answers) if answers else None


def overall(results: Sequence[Result]) -> tuple[Verdict, str]:
    """One failure decides. A pass needs every prompt to pass."""
    for verdict in (Verdict.FAIL, Verdict.NOT_CHECKED):
        found = [result for result in results if result.verdict is verdict]
        if found:
            return verdict, f"{len(found)} of {len(results)} prompts; for {found[0].name!r}, {found[0].reason}"
    if not results:
        return Verdict.NOT_CHECKED, "no prompt was tried"
    return (
        Verdict.PASS,
        f"hits from the store have the bytes and answers of vLLM's own hits, for all {len(results)} prompts",
    )
