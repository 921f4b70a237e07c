"""kvledger's figures in vLLM's own classes: how they travel to the front end, what Prometheus and the log make of them."""

import time
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics, KVConnectorStats

from kvledger.observe import metrics
from kvledger.observe.meter import has_ended, merge, type_of
from kvledger.observe.metrics import METRICS, SECONDS, SEPARATOR, Metric, Type
from kvledger.observe.shared_folder import GAUGE_MODE, remove_gauges_of_ended_processes, shared_folder
from kvledger.observe.under_ray import LastingGauges
from kvledger.runtime.times import STORE_READING_FRESH_S

TOLD: dict[str, tuple[Metric, str | tuple[str, ...], int]] = {
    "hit_tokens": (metrics.LOOKUP_TOKENS, "hit", 1),
    "declined_tokens": (metrics.LOOKUP_TOKENS, "declined", 1),
    "missed_tokens": (metrics.LOOKUP_TOKENS, "miss", 1),
    "unanswered_tokens": (metrics.LOOKUP_TOKENS, "no_answer", 1),
    "loaded_MiB": (metrics.BYTES, metrics.LOADS, 1 << 20),
    "shared_memory_MiB": (metrics.SHARED_BYTES, "get", 1 << 20),
    "saved_MiB": (metrics.BYTES, "put", 1 << 20),
    "faults": (metrics.FAULTS, "", 1),
    "from_own_cache": (metrics.HIT_TOKENS, metrics.LOCAL_PREFIX_CACHE, 1),
    "from_store_memory": (metrics.HIT_TOKENS, metrics.MEMORY, 1),
    "from_store_disk": (metrics.HIT_TOKENS, metrics.DISK, 1),
    "from_store_unknown": (metrics.HIT_TOKENS, metrics.UNKNOWN_TIER, 1),
    "est_compute_saved_s": (metrics.COMPUTE_SAVED, "", 1),
}
"""What the log says of an interval: the series of a metric with such a last label (any, if it is empty), and the unit."""
LONG_S = 10.0
"""A job that is open for longer is told of."""


class LedgerStats(KVConnectorStats):
    """`Figures` on their way from a rank or the scheduler side. Folded over ranks by vLLM's aggregator."""

    def reset(self) -> None:
        self.data: dict[str, Any] = {}

    def is_empty(self) -> bool:
        return not self.data

    def aggregate(self, other: KVConnectorStats) -> KVConnectorStats:
        """Both sides' figures. A new object: the front end hands the same data to several loggers."""
        data = dict(self.data)
        merge(data, other.data)
        return type(self)(data)


class Summary(LedgerStats):
    """What vLLM's log line of an interval says of us. Empty if nothing happened, so that an idle engine is silent."""

    def is_empty(self) -> bool:
        return not self.reduce()

    def reduce(self) -> dict[str, int | float]:
        said = {name: round(sum(self._values(metric, label)) / unit, 1) for name, (metric, label, unit) in TOLD.items()}
        longest = max(self._values(metrics.OLDEST_JOB), default=0.0)
        if longest >= LONG_S:
            said["oldest_job_s"] = round(longest, 1)
        said = {name: value for name, value in said.items() if value}
        if said:
            said |= self._store()
        return {name: int(value) if value % 1 == 0 else value for name, value in said.items()}

    def _store(self) -> dict[str, float]:
        """Here 0 is news, and an unknown figure is left out."""
        said: dict[str, float] = {}
        if time.time() - max(self._values(metrics.STORE_READ_AT), default=0.0) > STORE_READING_FRESH_S:
            return said
        for name, tier in (("store_full_pct", "memory"), ("disk_full_pct", "disk")):
            if capacity := sum(self._values(metrics.STORE_CAPACITY, tier)):
                said[name] = round(100 * sum(self._values(metrics.STORE_USED, tier)) / capacity, 1)
        if rates := self._values(metrics.STORE_EVICTS):
            said["evicted_MiB_per_s"] = round(sum(rates) / (1 << 20), 1)
        return said

    def _values(self, metric: Metric, label: str | tuple[str, ...] = "") -> list[float]:
        series = (
            (*name.partition(SEPARATOR), value) for name, value in self.data.items() if not has_ended(name, value)
        )
        return [value for name, _, labels, value in series if name == metric.name and labels.endswith(label)]


class LedgerPromMetrics(KVConnectorPromMetrics):
    """Registers every metric of `observe/metrics.py` and sets it to what the engines send."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        remove_gauges_of_ended_processes()
        self._families = {name: self._register(metric) for name, metric in METRICS.items()}
        self._series: dict[tuple[int, str], Any] = {}
        is_ray = not hasattr(self._families[metrics.INFO.name], "remove")
        self._lasting = LastingGauges() if is_ray else None
        """Only for Ray's gauges, which disappear if nobody sets them."""

    def _register(self, metric: Metric) -> Any:
        described = {
            "name": metric.full_name,
            "documentation": metric.help,
            "labelnames": [*self._labelnames, *metric.labels],
        }
        if metric.type is Type.GAUGE:
            return self._gauge_cls(**described, multiprocess_mode=GAUGE_MODE)
        if metric.type is Type.COUNTER:
            return self._counter_cls(**described)
        return self._histogram_cls(**described, buckets=list(SECONDS))

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        for name, value in transfer_stats_data.items():
            series = self._series.get((engine_idx, name)) or self._make_series(engine_idx, name)
            match type_of(name):
                case Type.GAUGE:
                    self._set(series, value)
                    if has_ended(name, value):
                        self._drop(engine_idx, name)
                case Type.COUNTER:
                    series.inc(value)
                case Type.HISTOGRAM:
                    for one in value:
                        series.observe(one)

    def drop_gauges(self, engine_idx: int) -> None:
        """The engine has ended."""
        for engine, name in list(self._series):
            if engine == engine_idx and type_of(name) is Type.GAUGE:
                self._drop(engine, name)

    def _set(self, gauge: Any, value: float) -> None:
        if self._lasting is None:
            gauge.set(value)
        else:
            self._lasting.set(gauge, value)

    def _drop(self, engine_idx: int, name: str) -> None:
        """With several API servers, no series can be removed, so it keeps its last value."""
        gauge = self._series.pop((engine_idx, name))
        if self._lasting is not None:
            self._lasting.forget(gauge)
        elif shared_folder() is None:
            family, *labels = name.split(SEPARATOR)
            self._families[family].remove(*self.per_engine_labelvalues[engine_idx], *labels)

    def _make_series(self, engine_idx: int, name: str) -> Any:
        family, *labels = name.split(SEPARATOR)
        made = self._families[family].labels(*self.per_engine_labelvalues[engine_idx], *labels)
        self._series[engine_idx, name] = made
        return made
