"""The calls of `Ledger` that only programs for 0.1 make. They cannot be in `kvledger/_legacy.py`, which imports this folder.

kvledger no longer loads within a step, and the model has no such load. For these programs the ledger takes the safe side:
it is mute (`SiblingLoads`) while such a load is open, and stays mute until a reset if the load fails.
"""

import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvledger.errors import ProtocolError
from kvledger.protocol.tracker import Load, Tracker

if TYPE_CHECKING:
    from kvledger.protocol.ledger import OpenJob

_sibling_numbers = itertools.count(-1, -1)  # below all job ids


class OldLedgerCalls:
    """A base class of `Ledger`."""

    _open: dict[int, "OpenJob"]
    _trackers: dict[str, Tracker]
    _mute: bool
    _step_loads: dict[int, Sequence[int]]
    """The targets of each open load within a step."""
    _unmute = False
    """Whether these loads are the only reason to be mute."""

    def indices(self, job_id: int) -> Sequence[int]:
        """Which of its request's blocks an open store job has at each position."""
        return tuple(self._open[job_id].indices)

    def load_state(self, request_id: str) -> Load:
        """How the load of the request's current generation stands."""
        if request_id not in self._trackers:
            raise ProtocolError(f"request {request_id!r} has no current generation", action="LoadState")
        return self._trackers[request_id].load

    def proven(self, block_ids: Sequence[int]) -> int:
        """How many leading blocks of a table are no target of an open load within a step."""
        targets = {block for blocks in self._step_loads.values() for block in blocks}
        return next((i for i, block in enumerate(block_ids) if block in targets), len(block_ids))

    def sibling_loaded(self, number: int, *, ok: bool) -> tuple[str, ...]:
        """A load within a step is over. Returns the requests that may rest on wrong bytes: all of them, if it failed."""
        self._step_loads.pop(number, None)
        if not ok:
            self._mute, self._unmute = True, False
            return tuple(self._trackers)
        if self._unmute and not self._step_loads:
            self._mute = self._unmute = False
        return ()

    def _begin_step_load(self, block_ids: Sequence[int], job_id: int | None = None) -> int:
        number = next(_sibling_numbers) if job_id is None else job_id
        self._unmute = self._unmute or not self._mute
        self._mute = True
        self._step_loads[number] = block_ids
        return number
