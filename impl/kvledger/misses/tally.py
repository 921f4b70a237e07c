"""Adds up the parts of many requests."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from kvledger.misses.causes import Cause, Part, Position
from kvledger.sizing.format import FINE_TOKENS

EARLY_SHARE = 0.1
"""A nonce often begins like another nonce. So the earliest changes show where it begins, apart from a few strays."""


@dataclass(slots=True)
class Tally:
    requests: int = 0
    prompt_tokens: int = 0
    tokens: Counter[tuple[Cause, str]] = field(default_factory=Counter)
    """The computed tokens, by cause and detail."""
    requests_by_detail: Counter[str] = field(default_factory=Counter)
    changed_tokens: Counter[Position] = field(default_factory=Counter)
    exact_changes: Counter[int] = field(default_factory=Counter)
    """The number of requests, by the token of their change."""
    behind_removed_text: int = 0
    evicted_tokens: Counter[int] = field(default_factory=Counter)
    """By their idle time in seconds."""

    def add(self, prompt_tokens: int, parts: Sequence[Part]) -> None:
        self.requests += 1
        self.prompt_tokens += prompt_tokens
        for part in parts:
            self.tokens[part.cause, part.detail] += part.tokens
            if part.detail:
                self.requests_by_detail[part.detail] += 1
            elif part.position is not None:
                self._add_change(part, part.position)
            elif part.cause is Cause.EVICTED:
                self.evicted_tokens[round(part.idle_s)] += part.tokens

    def _add_change(self, part: Part, position: Position) -> None:
        self.changed_tokens[position] += part.tokens
        if position.is_exact:
            self.exact_changes[position.first] += 1
        if part.removes_text:
            self.behind_removed_text += part.tokens

    def changes(self, most: int) -> list[tuple[Position, int]]:
        """The places where changes cost the most tokens, each with these tokens. Near positions count as one place."""
        left = Counter(self.changed_tokens)
        places: list[tuple[Position, int]] = []
        while left and len(places) < most:
            centre = self._refined(left.most_common(1)[0][0], left)
            around = (
                Position(centre.first - FINE_TOKENS // 4, centre.end + FINE_TOKENS // 4) if centre.is_exact else centre
            )
            near = [position for position in left if position.first < around.end and around.first < position.end]
            exact = {position.first: self.exact_changes[position.first] for position in near if position.is_exact}
            if exact:
                token = quantile(exact, EARLY_SHARE)
                centre = Position(token, token + 1)
            places.append((centre, sum(left.pop(position) for position in near)))
        return sorted(places, key=lambda place: -place[1])

    def _refined(self, block: Position, positions: Counter[Position]) -> Position:
        """Engines find the very token only for some requests. These requests stand for the others with a change in that block."""
        within = [position for position in positions if position.is_exact and block.first <= position.first < block.end]
        return max(within, key=positions.__getitem__, default=block)


@dataclass(slots=True)
class Period:
    """Some requests that follow each other."""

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
    by_tenant: dict[str, Tally] = field(default_factory=dict)
    periods: list[Period] = field(default_factory=list)
    engines: set[str] = field(default_factory=set)
    seconds: float = 0.0
    is_simulated: bool = False
    warnings: list[str] = field(default_factory=list)


def quantile(weights: Mapping[int, int], share: float) -> int:
    """The smallest value up to which the weights reach this share."""
    missing = share * sum(weights.values())
    for value in sorted(weights):
        missing -= weights[value]
        if missing <= 0:
            return value
    return 0
