"""When a state in memory was last used. Mooncake does not tell that."""

import statistics
from collections import OrderedDict, deque

MOST_STATES = 1 << 14
PAUSES = 15


class LastUses:
    """Knows the turns of this engine. A turn on another engine is taken to be one usual pause ago. For one thread."""

    def __init__(self) -> None:
        self._used_at: OrderedDict[bytes, float] = OrderedDict()
        self._pauses: deque[float] = deque(maxlen=PAUSES)

    def next_turn(self, previous: bytes | None, resumed: bytes, now: float) -> float:
        """A turn has ended. Returns when the turn before it has ended. Each turn is known by the hash at which it resumed."""
        self._used_at[resumed] = now
        if len(self._used_at) > MOST_STATES:
            self._used_at.popitem(last=False)
        if previous is None or previous not in self._used_at:
            return now - statistics.median(self._pauses or [0])
        used_at = self._used_at.pop(previous)
        self._pauses.append(now - used_at)
        return used_at
