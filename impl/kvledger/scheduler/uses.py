"""Tells the ranks which blocks each request has used, so that the folder keeps these blocks (`worker/transfer/keeper.py`).

A request counts when it ends, whether its blocks came from vLLM's own cache, from the store, or were computed. Its `Use` waits
for the saves that are open then. Otherwise the files of its last blocks would be newer than the files of its first blocks.
"""

from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvledger.cache.groups import GroupPlan
from kvledger.identity.names import BlockNames
from kvledger.keys import Form
from kvledger.protocol import Job, Settled, Use

if TYPE_CHECKING:
    from vllm.v1.request import Request

MOST_WAITING = 4096
"""While the store hangs, the oldest uses above this number are dropped."""


class Uses:
    """`form` is the form that this engine writes. `decoded` says whether it stores the blocks of answers, too."""

    def __init__(self, plan: GroupPlan, names: BlockNames, form: Form, *, decoded: bool) -> None:
        self._plan = plan
        self._names = names
        self._form = form
        self._decoded = decoded
        self._loads: dict[str, Job] = {}  # the last load of each request
        self._open_saves: dict[int, None] = {}  # job ids, the oldest first
        self._waiting: deque[tuple[int, Use]] = deque(maxlen=MOST_WAITING)  # each with the last save that it waits for

    def emitted(self, loads: Iterable[Job], saves: Iterable[Job]) -> None:
        for load in loads:
            self._loads[load.reply_to] = load
        for save in saves:
            self._open_saves[save.job_id] = None

    def settled(self, settled: Settled) -> None:
        self._open_saves.pop(settled.job.job_id, None)

    def finished(self, request: "Request", epoch: str) -> None:
        load = self._loads.pop(request.request_id, None)
        tokens = request.num_computed_tokens
        if not self._decoded:
            tokens = min(tokens, request.num_prompt_tokens)
        names = (self._names.of(request) or ())[: self._plan.hit(tokens)]
        if not names:
            return
        use = Use(epoch, tuple(names))
        if load is not None and load.epoch == epoch:
            forms = zip(load.hashes, load.forms, strict=False)
            use = Use(
                epoch,
                tuple(dict.fromkeys([*names, *load.hashes])),  # a load may end with blocks that are not full
                from_disk=tuple(load.hashes[position] for position in load.from_disk),
                forms=tuple((name, *form) for name, form in forms if form != self._form),
            )
        self._waiting.append((next(reversed(self._open_saves), -1), use))

    def take(self) -> tuple[Use, ...]:
        """The uses for the next step."""
        ready = []
        while self._waiting and self._is_ready(self._waiting[0][0]):
            ready.append(self._waiting.popleft()[1])
        return tuple(ready)

    def _is_ready(self, last_save: int) -> bool:
        return next(iter(self._open_saves), last_save + 1) > last_save

    @property
    def are_ready(self) -> bool:
        """Whether the ranks need a step to hear of a use."""
        return bool(self._waiting) and self._is_ready(self._waiting[0][0])
