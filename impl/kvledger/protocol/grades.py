"""One number says how far KV can be trusted: its *grade*. KV gets the lowest grade of all that it was computed from.

Right KV has the number of the weights that computed it, which starts at 0. The negative grades are below.
Only KV of the current weights is saved. KV of other weights may stay in vLLM's cache, because a trainer may want that
(`old` in the model `Epochs`). So may KV that another engine has handed over, because vLLM alone would keep it, too.
KV with a still lower grade may be wrong, and is evicted.
"""

from collections.abc import Iterable

UNKNOWN_WEIGHTS = -1
HANDED_OVER = -2
UNCONFIRMED = -3
ON_NAN = -4


class WeightGrades:
    """Numbers the successive weights of an engine, including those of its adapters."""

    def __init__(self) -> None:
        self.newest = 0
        self._of_model = 0
        self._of_adapters: dict[str | None, int] = {}
        """By path, for the adapters that have changed since the model has."""

    def outdate(self) -> None:
        """The model's weights have changed. All blocks and all admissions so far are old."""
        self.newest += 1
        self._of_model = self.newest
        self._of_adapters.clear()

    def outdate_adapters(self, paths: Iterable[str]) -> None:
        """Like `outdate`, for the requests with these adapters. No other request can hit their blocks."""
        self.newest += 1
        self._of_adapters.update(dict.fromkeys(paths, self.newest))

    def needed(self, adapter_path: str | None) -> int:
        """The lowest grade that a request with this adapter may save."""
        return self._of_adapters.get(adapter_path, self._of_model)
