"""Judges the answers. Pure: no engine, no store, no clock.

A hit from the store has the same bytes as vLLM's own hit, and leaves the same tokens to compute. So the two answers may differ
only as much as two of vLLM's own hits do, on kernels that are not reproducible to the last bit.
"""

import enum
import itertools
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

LEAST_TOLERANCE = 0.01
NOISE_FACTOR = 2.0
"""The tolerance is so many times the largest difference between two own hits."""
CONTRAST = 2.0
"""Another prefix must change the answer by so many tolerances. Otherwise wrong KV could go unnoticed."""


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
    from_own_cache: int
    from_store: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """All answers to one prompt on one data parallel engine."""

    name: str
    engine: int
    prompt_tokens: int
    computed: Answer
    own: list[Answer]
    loaded: list[Answer]
    control: Answer
    """The answer with other tokens in place of the hit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What one trial shows. A figure is None if the hits for it did not come."""

    name: str
    engine: int
    prompt_tokens: int
    verdict: Verdict
    reason: str
    hit_tokens: int
    computed_s: float
    own_hit_s: float | None = None
    store_hit_s: float | None = None
    same_tokens: bool | None = None
    difference: float | None = None
    difference_of_other_prefix: float | None = None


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
    length = answers[-1].from_own_cache
    return [answer for answer in answers if answer.from_own_cache == length > 0 and not answer.from_store]


def is_store_hit(answer: Answer, length: int) -> bool:
    return answer.from_store == length > 0 and not answer.from_own_cache


def noise(trials: Sequence[Trial]) -> float:
    """The largest difference between two own hits. All prompts count together, because rounding may differ only rarely."""
    pairs = (pair for trial in trials for pair in itertools.combinations(own_hits(trial.own), 2))
    return max(itertools.starmap(distance, pairs), default=0.0)


def tolerance(trials: Sequence[Trial]) -> float:
    return max(LEAST_TOLERANCE, NOISE_FACTOR * noise(trials))


def judge(trial: Trial, allowed: float) -> Result:
    """A trial passes only if both kinds of hits came, had one length, and agree within `allowed`."""
    own, length = own_hits(trial.own), trial.own[-1].from_own_cache
    loaded = [answer for answer in trial.loaded if is_store_hit(answer, length)]
    compared = bool(own and loaded)
    differences = [min(distance(answer, hit) for hit in own) for answer in loaded] if compared else []
    control = min((distance(trial.control, hit) for hit in own), default=None)
    verdict, reason = _missing_hits(trial, own, loaded) or _compared(differences, control or 0.0, allowed)
    return Result(
        name=trial.name,
        engine=trial.engine,
        prompt_tokens=trial.prompt_tokens,
        verdict=verdict,
        reason=reason,
        hit_tokens=length,
        computed_s=_time_without_hit(trial),
        own_hit_s=_median_time(own),
        store_hit_s=_median_time(loaded),
        same_tokens=all(any(answer.tokens == hit.tokens for hit in own) for answer in loaded) if compared else None,
        difference=max(differences, default=None),
        difference_of_other_prefix=control,
    )


def _missing_hits(trial: Trial, own: list[Answer], loaded: list[Answer]) -> tuple[Verdict, str] | None:
    if trial.computed.computed != trial.prompt_tokens:
        return Verdict.NOT_CHECKED, "the first request already had a hit, so vLLM's cache may hold bytes of the store"
    if len(own) < 2:
        return Verdict.NOT_CHECKED, "vLLM's own cache gave no two hits of the same length"
    if len(loaded) < 2:
        lengths = ", ".join(str(answer.from_store) for answer in trial.loaded)
        return Verdict.NOT_CHECKED, f"vLLM's own hit has {own[0].from_own_cache} tokens, but the store gave {lengths}"
    return None


def _compared(differences: list[float], control: float, allowed: float) -> tuple[Verdict, str]:
    wrong = sum(difference > allowed for difference in differences)
    counted = f"{wrong} of {len(differences)} hits from the store"
    figures = f"by up to {max(differences):.3g} in log probability, and {allowed:.3g} is allowed"
    if wrong > 1:
        return Verdict.FAIL, f"{counted} differ from vLLM's own hits {figures}"
    if wrong:
        return Verdict.NOT_CHECKED, f"{counted} differs {figures}; that may be rare rounding, so run the check again"
    if control <= CONTRAST * allowed:
        return Verdict.NOT_CHECKED, (
            f"another prefix changes the answer by only {control:.3g}, and {allowed:.3g} is allowed, so wrong KV could "
            "pass; if the kernels are that noisy, try VLLM_BATCH_INVARIANT=1"
        )
    return Verdict.PASS, ""


def _time_without_hit(trial: Trial) -> float:
    """The control computes as many tokens as the first request, which may also have compiled kernels."""
    if trial.control.computed < trial.prompt_tokens:
        return trial.computed.first_token_s
    return min(trial.computed.first_token_s, trial.control.first_token_s)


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
    return Verdict.PASS, f"hits from the store answer like vLLM's own hits, for all {len(results)} prompts"
