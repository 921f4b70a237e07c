"""Adds up the parts of many requests."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvledger.analysis.misses.causes import PASSAGES, Cause, Incidents, Part, Pattern, Position
from kvledger.analysis.misses.places import JITTER_TOKENS, NONCE_TOKENS, take_places

MOST_PLACES = 3
FIXED_SHARE = 0.4
"""If no place has so much of a group's changed tokens, its change moves. Then one request cannot stand for others."""
PASSAGE_SHARE = 0.3
"""By chance, many prompts with retrieved documents look like versions of each other. The opposite is rare."""


class Example(NamedTuple):
    tokens: int
    requests: tuple[int, int]
    """The earlier request that had these tokens, or 0, and the request that has computed them again."""


@dataclass(slots=True)
class Tally:
    requests: int = 0
    prompt_tokens: int = 0
    tokens: Counter[tuple[Cause, str]] = field(default_factory=Counter)
    """The computed tokens, by cause and detail."""
    requests_by_detail: Counter[str] = field(default_factory=Counter)
    changed_tokens: Counter[Position] = field(default_factory=Counter)
    moving_tokens: Counter[Position] = field(default_factory=Counter)
    """`settle` moves changed tokens here if their positions must not be joined."""
    exact_changes: Counter[int] = field(default_factory=Counter)
    """The number of requests, by the token of their change."""
    patterns: Counter[Pattern] = field(default_factory=Counter)
    """The changed tokens."""
    evicted_tokens: Counter[int] = field(default_factory=Counter)
    """By their idle time in seconds."""
    examples: dict[tuple[Cause, str, Position | None], Example] = field(default_factory=dict)
    """The costliest request for each cause, detail and position."""

    def add(self, number: int, prompt_tokens: int, parts: Sequence[Part]) -> None:
        self.requests += 1
        self.prompt_tokens += prompt_tokens
        for part in parts:
            self.tokens[part.cause, part.detail] += part.tokens
            if part.cause is not Cause.NEW:
                self._offer((part.cause, part.detail, part.position), Example(part.tokens, (part.earlier, number)))
            if part.detail:
                self.requests_by_detail[part.detail] += 1
            elif part.position is not None:
                self._add_change(part, part.position)
            elif part.cause is Cause.EVICTED:
                self.evicted_tokens[round(part.idle_s)] += part.tokens

    def _offer(self, key: tuple[Cause, str, Position | None], example: Example) -> None:
        self.examples[key] = max(example, self.examples.get(key, example))

    def _add_change(self, part: Part, position: Position) -> None:
        self.changed_tokens[position] += part.tokens
        self.patterns[part.pattern] += part.tokens
        if position.is_exact:
            self.exact_changes[position.first] += 1

    def settle(self) -> None:
        """Decides what only all requests of one group can show, before they are mixed with other groups."""
        if not self.changed_tokens:
            return
        if self.patterns[Pattern.PASSAGE] >= PASSAGE_SHARE * self.patterns.total():
            self.tokens[Cause.CHANGED, PASSAGES] += self.tokens.pop((Cause.CHANGED, ""))
            self.changed_tokens.clear()
            self.exact_changes.clear()
            self.patterns.clear()
            self.examples = {key: one for key, one in self.examples.items() if key[0] is not Cause.CHANGED}
            return
        others = Counter(self.changed_tokens)
        places = take_places(others, self.exact_changes, MOST_PLACES, NONCE_TOKENS)
        if max(places.values()) >= FIXED_SHARE * self.patterns.total():
            self.changed_tokens = places + others
        else:
            self.moving_tokens, self.changed_tokens = self.changed_tokens, Counter()

    def include(self, other: "Tally") -> None:
        self.requests += other.requests
        self.prompt_tokens += other.prompt_tokens
        self.tokens.update(other.tokens)
        if other.examples:  # most groups have only new text
            self.requests_by_detail.update(other.requests_by_detail)
            self.changed_tokens.update(other.changed_tokens)
            self.moving_tokens.update(other.moving_tokens)
            self.exact_changes.update(other.exact_changes)
            self.patterns.update(other.patterns)
            self.evicted_tokens.update(other.evicted_tokens)
            for key, example in other.examples.items():
                self._offer(key, example)

    def changes(self) -> list[tuple[Position, int]]:
        """The places where changes cost the most tokens, each with these tokens."""
        places = take_places(Counter(self.changed_tokens), self.exact_changes, MOST_PLACES, JITTER_TOKENS)
        return (places + self.moving_tokens).most_common(MOST_PLACES)

    def example(self, cause: Cause, detail: str, place: Position | None) -> list[int]:
        """The numbers of two requests, or fewer. A change at `place` is preferred."""
        found = [
            (bool(place and position and position.overlaps(place, JITTER_TOKENS)), example)
            for (of_cause, of_detail, position), example in self.examples.items()
            if (of_cause, of_detail) == (cause, detail)
        ]
        return [number for number in max(found)[1].requests if number] if found else []


@dataclass(slots=True)
class Period:
    """Some requests that follow each other."""

    begin_ms: float
    requests: int = 0
    prompt_tokens: int = 0
    tokens: Counter[Cause] = field(default_factory=Counter)

    def add(self, prompt_tokens: int, parts: Sequence[Part]) -> None:
        self.requests += 1
        self.prompt_tokens += prompt_tokens
        for part in parts:
            self.tokens[part.cause] += part.tokens


@dataclass(slots=True)
class Tallies:
    whole: Tally = field(default_factory=Tally)
    groups: list[Tally] = field(default_factory=list)
    by_tenant: dict[str, Tally] = field(default_factory=dict)
    periods: list[Period] = field(default_factory=list)
    incidents: Incidents = field(default_factory=Incidents)
    arrivals_ms: Sequence[float] = ()
    """By the request's number."""
    engines: set[str] = field(default_factory=set)
    seconds: float = 0.0
    is_simulated: bool = False
    warnings: list[str] = field(default_factory=list)
