"""Joins the positions of many changes into a few places."""

from collections import Counter
from collections.abc import Mapping

from kvledger.analysis.misses.causes import Position
from kvledger.scheduler.request_log.format import FINE_TOKENS

NONCE_TOKENS = FINE_TOKENS // 4
"""In one application, changes that are so near have the same reason."""
JITTER_TOKENS = 4
"""In different groups, only changes that are so near count as one place."""
EARLY_SHARE = 0.1
"""A nonce often begins like another nonce. So the earliest changes show where it begins, apart from a few strays."""
HAS_STRAY = 5
"""From so many requests on, the earliest change never decides alone. An engine may have compared two applications."""


def take_places(left: Counter[Position], exact_changes: Counter[int], most: int, reach: int) -> Counter[Position]:
    """Moves the tokens of the `most` costliest places out of `left`. `exact_changes` has the requests for each token."""
    places: Counter[Position] = Counter()
    while left and len(places) < most:
        centre = _refined(left.most_common(1)[0][0], left)
        near = [position for position in left if position.overlaps(centre, reach if centre.is_exact else 0)]
        exact = {position.first: exact_changes[position.first] for position in near if position.is_exact}
        if exact:
            requests = sum(exact.values())
            token = quantile(exact, max(EARLY_SHARE, 1.5 / requests) if requests >= HAS_STRAY else EARLY_SHARE)
            centre = Position(token, token + 1)
        places[centre] += sum(left.pop(position) for position in near)
    return places


def _refined(block: Position, positions: Counter[Position]) -> Position:
    """Engines find the very token only for some requests. These requests stand for the others with a change in that block."""
    within = [position for position in positions if position.is_exact and position.overlaps(block)]
    return max(within, key=positions.__getitem__, default=block)


def quantile(weights: Mapping[int, int], share: float) -> int:
    """The smallest value up to which the weights reach this share."""
    missing = share * sum(weights.values())
    for value in sorted(weights):
        missing -= weights[value]
        if missing <= 0:
            return value
    return 0
