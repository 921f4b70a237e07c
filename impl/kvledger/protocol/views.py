"""The state in the model's words: frozen values that `Ledger.view()` and `RankLedger.view()` return.

What may live here: values. They are the one abstraction function: tours, the machine and the model's
predicates read them, and nothing else of a ledger's inside. The field names are short forms of the model's variables.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from kvledger.protocol.jobs import Copied, Job, Life, Report
from kvledger.protocol.tracker import Load


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenJobView:
    """`job` and its entry of the model's `ledger`. `items[p]` is the request's block index of position p (stores)."""

    job: Job
    req: str
    items: tuple[int, ...]
    held: tuple[int, ...]
    """Blocks that a store pins, or that an abandoned load keeps reserved."""
    rep: frozenset[int]
    """Ranks that have reported."""
    cop: frozenset[int]
    """Ranks that have copied a store's blocks, or abandoned a load, and have not reported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrackerView:
    """One entry of the model's `tracker`. `att` counts failed attempts per block index; `job` is the load's."""

    gen: int
    front: int
    retry: frozenset[int]
    att: Mapping[int, int]
    load: Load
    job: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerView:
    """The scheduler side's variables. `led` is `ledger` with `job`, `trk` is `tracker`, and `nohit` is `hitFailed`.

    `pins` counts our references per block.
    """

    next_job: int
    epoch: str
    led: Mapping[int, OpenJobView]
    trk: Mapping[str, TrackerView]
    pins: Mapping[int, int]
    known: frozenset[bytes]
    nohit: frozenset[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class RankView:
    """One row of `rankJob`: lives of open jobs, jobs that are over (as far as they are remembered), what is not handed out."""

    lives: Mapping[int, Life]
    over: frozenset[int]
    ready: tuple[Report, ...]
    copied: tuple[Copied, ...]
    held: frozenset[int] = frozenset()
    """Stores that wait for their verdict."""
    refused: frozenset[int] = frozenset()
    """Refused stores that are not dropped yet."""


@dataclass(frozen=True, slots=True)
class SideView:
    """The scheduler side in the model's words: the ledger's state, and what is kept per request beside it."""

    ledger: LedgerView
    asked: frozenset[str]
    """Requests with a lookup of their own."""
    admitted: int
    """Admissions that are known."""
    saving: frozenset[str]
    """Requests that may have blocks left to store."""
    mark: Mapping[int, str] = field(default_factory=dict)
    """See `Marks.view`."""
