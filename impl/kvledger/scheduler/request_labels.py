"""Gives each request the label of its blocks (`labels.py`)."""

import time
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from kvledger.expiry import periods
from kvledger.expiry.clock import DeadlineClock
from kvledger.labels import NO_LABEL, Label, customer_of
from kvledger.runtime.faults import Faults
from kvledger.scheduler.request_options import Options

if TYPE_CHECKING:
    from vllm.v1.request import Request


class RequestLabels:
    """A request keeps its first label, so that its lookups, loads and saves all mean the same objects."""

    def __init__(self, max_age_s: int | None, options: Options, faults: Faults) -> None:
        self._max_age_s = max_age_s
        self._options = options
        self.clock = DeadlineClock(max_age_s or 0, faults)
        self._labels: WeakKeyDictionary[Request, Label] = WeakKeyDictionary()

    def of(self, request: "Request") -> Label:
        if not (request.cache_salt or self._max_age_s or request.kv_transfer_params):
            return NO_LABEL
        if (label := self._labels.get(request)) is None:
            label = Label(customer_of(request.cache_salt), in_memory=not self._options.of(request).disk)
            if self._max_age_s:
                label = periods.dated(label, time.time(), self._max_age_s)
            self._labels[request] = label
        return label

    def is_over(self, label: Label) -> bool:
        """Whether it is too late to load or to save blocks with this label."""
        return bool(label.deadline) and self.clock() >= periods.last_use(label)

    def seconds_left(self, label: Label) -> float:
        """For how long new requests can still hit blocks with this label. Infinite without a deadline."""
        return max(0.0, periods.end_of_period(label) - self.clock()) if label.deadline else float("inf")
