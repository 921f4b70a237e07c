"""The wall clock of a fleet with `max_age_s`. It runs as usual, but a story can make it jump past all deadlines.

After its start and after each jump, the clock stands just behind one of the times at which customers' periods end. With a limit
of a day, the next such time is 42 minutes away, so no period ends by chance.
"""

import time
from pathlib import Path
from typing import Any
from unittest import mock

from kvledger.expiry.periods import grace_s
from kvledger.local_store.daemon_socket import Request

BEHIND_S = 60


def _without_limit(**fields: Any) -> Request:
    """The store's process has the real clock, so its sweep would remove every object as one from the future."""
    return Request(**fields | {"max_age_s": None})


class WallClock:
    """Without a limit, it changes nothing. Otherwise it replaces `time.time` for the rest of this process."""

    def __init__(self, max_age_s: int | None, folder: Path) -> None:
        self.jumps = 0
        self._max_age_s = max_age_s
        self._real, self._offset_s = time.time, 0.0
        # The next fleet of this set-up finds this fleet's files, and must not see them in its future.
        self._file = folder / "wall-clock"
        if max_age_s is None:
            return
        self._jump_from(float(self._file.read_text()) if self._file.exists() else self._real())
        mock.patch("time.time", self._now).start()
        mock.patch("kvledger.local_store.attachment.Request", _without_limit).start()

    def _now(self) -> float:
        return self._real() + self._offset_s

    def pass_deadlines(self) -> None:
        self._jump_from(time.time())
        self.jumps += 1

    def _jump_from(self, now: float) -> None:
        period_s = self._max_age_s - grace_s(self._max_age_s)
        later = (now // period_s + 2) * period_s + BEHIND_S
        self._offset_s = later - self._real()
        self._file.write_text(str(later))
