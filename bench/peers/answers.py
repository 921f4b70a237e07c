"""What the systems answered, and the table that compares them."""

import statistics
from dataclasses import dataclass, field

LOGPROB_TOLERANCE = 1e-3


@dataclass(frozen=True, slots=True)
class Answer:
    """The first token of one request."""

    ms: float
    token: str
    logprob: float
    hit_share: float
    """The share of the prompt's tokens that were not computed."""
    from_memory_share: float | None = None
    """The share that came from the store's memory, if the system says that."""

    def equals(self, other: "Answer") -> bool:
        return self.token == other.token and abs(self.logprob - other.logprob) < LOGPROB_TOLERANCE


@dataclass(slots=True)
class Answers:
    """All answers of one system. Each list has one answer for each long prompt, in the same order."""

    computed: list[Answer] = field(default_factory=list)
    from_memory: list[Answer] = field(default_factory=list)
    from_disk: list[Answer] = field(default_factory=list)
    second_time: list[Answer] = field(default_factory=list)
    right_after_change: bool = False


def table(systems: dict[str, Answers]) -> str:
    """Markdown, with a column for each system."""
    columns = [_column(answers) for answers in systems.values()]
    lines = [f"| | {' | '.join(systems)} |", "| --- |" + " ---: |" * len(systems)]
    for title in columns[0]:
        cells = [column[title] for column in columns]
        lines.append(f"| {title} | {' | '.join(cells)} |")
    return "\n".join(lines)


def _column(answers: Answers) -> dict[str, str]:
    hits: list[Answer] = []
    right = 0
    for kind in (answers.from_memory, answers.from_disk, answers.second_time):
        hits += kind
        right += sum(hit.equals(computed) for hit, computed in zip(kind, answers.computed, strict=True))
    return {
        "first token from memory, median (best–worst)": _times(answers.from_memory),
        "from the disk, after a restart": _times(answers.from_disk),
        "the same prompt a second time": _times(answers.second_time) + _tier(answers.second_time),
        "right answers among these hits": f"{right} of {len(hits)}",
        "answer after files were changed": "right" if answers.right_after_change else "wrong",
    }


def _times(answers: list[Answer]) -> str:
    """A request that computed a part of its prompt must not pass for a slow hit."""
    times = [answer.ms for answer in answers]
    text = f"{statistics.median(times):,.0f} ms ({min(times):,.0f}–{max(times):,.0f})"
    hit_share = statistics.mean(answer.hit_share for answer in answers)
    return text if hit_share == 1 else f"{text}, only {hit_share:.1%} hit"


def _tier(answers: list[Answer]) -> str:
    shares = [answer.from_memory_share for answer in answers if answer.from_memory_share is not None]
    return f", {statistics.mean(shares):.0%} from memory" if shares else ""
