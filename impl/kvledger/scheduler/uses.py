"""Passes on what each request has used: to the ranks for the tiers (`worker/transfer/keeper/errands.py`), and to the superseder.

A request counts when it ends, whether its blocks came from the local prefix cache, from the store, or were computed. It waits
for the saves that are open then. Otherwise the files of its last blocks would be newer than the files of its first blocks, and
an old state could go although its successor never arrives.
"""

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from kvledger.keys import Form
from kvledger.labels import label_of
from kvledger.protocol import Job, Ledger, Settled, Use
from kvledger.scheduler.conversations.superseder import Superseder
from kvledger.scheduler.conversations.turns import Turn

MOST_WAITING = 4096
"""While the store hangs, the oldest requests above this number are dropped."""


class _Ended(NamedTuple):
    last_save: int
    epoch: str
    turn: Turn
    load: Job | None


def _concerns_tiers(name: bytes, load: Job | None) -> bool:
    """No tier takes a block that stays in memory, but an old store may have given it."""
    return not label_of(name).in_memory or bool(load and load.from_disk)


class Uses:
    """`form` is the form that this engine writes. An engine that saves no prompts with states has no `superseder`."""

    def __init__(self, ledger: Ledger, form: Form, superseder: Superseder | None, *, has_keepers: bool) -> None:
        self._ledger = ledger
        self._form = form
        self._superseder = superseder
        self._has_keepers = has_keepers
        self._open_saves: dict[int, None] = {}  # job ids, the oldest first
        self._waiting: deque[_Ended] = deque(maxlen=MOST_WAITING)

    def emitted(self, saves: Iterable[Job]) -> None:
        for save in saves:
            self._open_saves[save.job_id] = None

    def settled(self, settled: Settled) -> None:
        self._open_saves.pop(settled.job.job_id, None)

    def finished(self, turn: Turn | None, load: Job | None, last_saves: Iterable[Job]) -> None:
        """`load` is the request's last load. `last_saves` go to the ranks with the next step."""
        self.emitted(last_saves)
        if turn is not None:
            self._waiting.append(_Ended(next(reversed(self._open_saves), -1), self._ledger.epoch, turn, load))

    def take(self) -> tuple[Use, ...]:
        """The uses for the next step."""
        uses = []
        while self.are_ready:
            ended = self._waiting.popleft()
            if self._superseder is not None and ended.epoch == self._ledger.epoch:
                self._supersede(self._superseder, ended)
            if self._has_keepers and (names := ended.turn.used()) and _concerns_tiers(names[0], ended.load):
                uses.append(self._use(ended, names))
        return tuple(uses)

    def _supersede(self, superseder: Superseder, ended: _Ended) -> None:
        turn = ended.turn
        states = {end: turn.state_at(end) for end in turn.ends if end > turn.resumed}
        written = [end for end, names in states.items() if self._ledger.known_among(names) == names]
        states_on_path = len(written) + bool(turn.resumed) + turn.is_prefill
        if turn.forks or states_on_path > 1:
            superseder.add(turn, written, ended.epoch)

    def _use(self, ended: _Ended, names: list[bytes]) -> Use:
        load = ended.load
        if load is None or load.epoch != ended.epoch:
            return Use(ended.epoch, tuple(names))
        forms = zip(load.hashes, load.forms, strict=False)
        return Use(
            ended.epoch,
            tuple(dict.fromkeys([*names, *load.hashes])),  # a request may end before it has computed behind its hit
            from_disk=tuple(load.hashes[position] for position in load.from_disk),
            forms=tuple((name, *form) for name, form in forms if form != self._form),
            tiers=load.tiers,
        )

    @property
    def are_ready(self) -> bool:
        """Whether the engine needs a step to pass a use on."""
        if not self._waiting:
            return False
        last_save = self._waiting[0].last_save
        return next(iter(self._open_saves), last_save + 1) > last_save
