"""The rules that decide when a KV block is pinned, saved, loaded and released, as `spec/MooncakeStore.tla` specifies them.

This is pure Python, without I/O, threads, clocks or tensors, so the model's traces can be replayed on it.
"""

from kvledger.protocol.breaker import Breaker
from kvledger.protocol.jobs import (
    NO_BLOCK,
    RANK_LIFE,
    Abandoned,
    Copied,
    Discard,
    Job,
    Kind,
    Life,
    Prefetches,
    Report,
    Result,
    StepPlan,
    Use,
)
from kvledger.protocol.ledger import Emission, Ledger, LedgerSnapshot, Released, Settled
from kvledger.protocol.pins import PinSnapshot, PinTable
from kvledger.protocol.rank import RankLedger, RankSnapshot
from kvledger.protocol.selection import Decline
from kvledger.protocol.tracker import LOAD_LIFE, Load, Tracker
from kvledger.protocol.views import LedgerView, OpenJobView, RankView, TrackerView

__all__ = [
    "LOAD_LIFE",
    "NO_BLOCK",
    "RANK_LIFE",
    "Abandoned",
    "Breaker",
    "Copied",
    "Decline",
    "Discard",
    "Emission",
    "Job",
    "Kind",
    "Ledger",
    "LedgerSnapshot",
    "LedgerView",
    "Life",
    "Load",
    "OpenJobView",
    "PinSnapshot",
    "PinTable",
    "Prefetches",
    "RankLedger",
    "RankSnapshot",
    "RankView",
    "Released",
    "Report",
    "Result",
    "Settled",
    "StepPlan",
    "Tracker",
    "TrackerView",
    "Use",
]
