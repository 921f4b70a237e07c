"""`kvledger watch`: the metrics of a running server as a table that renews itself."""

import contextlib
import math
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample
from rich.table import Table

from kvledger.cli.units import duration
from kvledger.errors import KvledgerError
from kvledger.mooncake.master_http import join_address
from kvledger.observe import metrics, state, under_ray
from kvledger.observe.export.address import port_beside
from kvledger.observe.metrics import Metric, Type
from kvledger.settings.place import is_loopback

TIMEOUT_S = 10.0
Samples = dict[str, dict[str, float]]
"""Values by engine, and then by metric with its last label: what several ranks or threads say is added up.

`info` has one entry for each of its labels, as NAME=VALUE, and `state` one for each series, as STATE:CAUSE. Faults count under
their own label and under the empty one. The counters of vLLM stand under their own names.
"""
PROMPT_TOKENS = "vllm:prompt_tokens_total"
CACHED_TOKENS = "vllm:prompt_tokens_cached_total"
"""The sum of the requests' `cached_tokens`. kvledger's own counters would count a preempted request again."""
TOKENS_BY_SOURCE = "vllm:prompt_tokens_by_source_total"
FROM_CONNECTORS = "external_kv_transfer"
"""The source of the cached tokens that any connector has delivered. `Samples` has no other source."""

WAITING = (
    "The server has no metric of kvledger yet. If none comes with its first request, the server runs "
    "without kvledger, or with --disable-log-stats. With vLLM's Rust front end, name the address of the metrics that the "
    "server's log shows. With Ray Serve, name the metrics port of a node that runs a replica."
)
MIB, GIB = 1 << 20, 1 << 30


@dataclass(frozen=True, slots=True)
class Look:
    """The samples of one engine now, and `seconds` before."""

    now: dict[str, float]
    before: dict[str, float]
    seconds: float

    def value(self, metric: Metric, label: str = "") -> float:
        return self.now.get(metric.series(label), 0.0)

    def count(self, metric: Metric, label: str = "") -> str:
        return f"{self.value(metric, label):,.0f}"

    def per_second(self, metric: Metric, *labels: str, unit: float = 1.0) -> str:
        series = [metric.series(label) for label in labels or [""]]
        growth = sum(self.now.get(one, 0.0) - self.before.get(one, 0.0) for one in series)
        if growth < 0:  # the server has restarted
            return "-"
        return f"{growth / self.seconds / unit:,.1f}"

    def share(self, metric: Metric, label: str, form: str = "{share:.1%}") -> str:
        """One label's part of the metric since the engine's start, because nothing may happen between two looks."""
        total = sum(value for series, value in self.now.items() if series.startswith(metric.series("")))
        part = self.value(metric, label)
        return form.format(part=part, share=part / total) if total else "-"

    def tokens_from(self, source: str) -> str:
        return self.share(metrics.HIT_TOKENS, source, "{part:,.0f} ({share:.0%} of hits)")

    def if_known(self, metric: Metric, text: Callable[[float], str]) -> str:
        return text(self.value(metric)) if metric.series("") in self.now else "-"

    def fullness(self, tier: str) -> str:
        if metrics.STORE_USED.series(tier) not in self.now:
            return "-"
        used, capacity = self.value(metrics.STORE_USED, tier), self.value(metrics.STORE_CAPACITY, tier)
        return f"{used / capacity:.1%} of {capacity / GIB:,.2f} GiB" if capacity else f"{used / GIB:,.2f} GiB"

    def disk_faults(self) -> float:
        kinds = (metrics.FAULTS.series("disk "), metrics.FAULTS.series("read_file "))
        return sum(count for series, count in self.now.items() if series.startswith(kinds))

    def has_disk(self) -> bool:
        """A master without disks reports zeros. A disk that fails may report no size, and show only by its hits or faults."""
        size = self.value(metrics.STORE_CAPACITY, "disk") or self.value(metrics.STORE_USED, "disk")
        return bool(size or self.value(metrics.HIT_TOKENS, metrics.DISK) or self.disk_faults())

    def has_states(self) -> bool:
        """No metric names the kind of model, so a hybrid model shows only by what it has saved or superseded."""
        superseded = self.value(metrics.SUPERSEDED, "memory") or self.value(metrics.SUPERSEDED, "disk")
        return bool(superseded or self.value(metrics.SAVED_BYTES, "state"))

    def states(self) -> list[state.Problem]:
        start = metrics.STATE.series("")
        present = [
            name.removeprefix(start).split(":", 1) for name, on in self.now.items() if on and name.startswith(start)
        ]
        return [state.Problem(state.State(name), cause) for name, cause in present if name in list(state.State)]

    def shares_with(self) -> str:
        if self.value(metrics.ISOLATED):
            return "nobody: the engine is isolated (see the log)"
        return f"engines whose keys begin with {prefix}" if (prefix := self._info("key_prefix")) else "-"

    def secret(self) -> str:
        present, old = self._info("secret"), self._info("old_secret")
        if old:
            return f"{present} (old: {old})"
        return present or ("none" if self._info("key_prefix") else "-")

    def _info(self, label: str) -> str:
        """One label of the engine's current `info`. Empty if the engine has not told it."""
        start = metrics.INFO.series(f"{label}=")
        return next((name.removeprefix(start) for name, on in self.now.items() if on and name.startswith(start)), "")


def rows(look: Look) -> dict[str, str | None]:
    """One engine's column of the table. A row is None if it does not apply to this engine."""
    disk, states = look.has_disk(), look.has_states()
    present = look.states()
    column = {
        "cache": state.describe(present) if present else None,
        "overall hit rate": _hit_rate(look.now),
        "shares with": look.shares_with(),
        "secret's fingerprint": look.secret(),
        "hit rate of store lookups": look.share(metrics.LOOKUP_TOKENS, "hit", "{share:.1%} of looked-up tokens"),
        "tokens from the local prefix cache": look.tokens_from(metrics.LOCAL_PREFIX_CACHE),
        "tokens from the store's memory": look.tokens_from(metrics.MEMORY),
        "tokens from the disk tier": _only_if(disk, look.tokens_from(metrics.DISK)),
        "prefill time saved (estimate)": look.if_known(metrics.COMPUTE_SAVED, "{:,.1f} s".format),
        "tokens/s hit": look.per_second(metrics.LOOKUP_TOKENS, "hit"),
        "tokens/s stored, but prefilled": look.per_second(metrics.LOOKUP_TOKENS, "declined"),
        "tokens/s missed": look.per_second(metrics.LOOKUP_TOKENS, "miss"),
        "tokens/s in unanswered lookups": look.per_second(metrics.LOOKUP_TOKENS, "no_answer"),
        "MiB/s loaded": look.per_second(metrics.BYTES, *metrics.LOADS, unit=MIB),
        "MiB/s saved": look.per_second(metrics.BYTES, "put", unit=MIB),
        "Mamba/window state in saved bytes": _only_if(states, look.share(metrics.SAVED_BYTES, "state")),
        "old state objects freed in memory": _only_if(states, look.count(metrics.SUPERSEDED, "memory")),
        "old state files to evict early": _only_if(states and disk, look.count(metrics.SUPERSEDED, "disk")),
        "KV blocks pinned by saves": f"{look.count(metrics.PINNED)} of at most {look.count(metrics.PINNED_LIMIT)}",
        "saves in flight": look.count(metrics.OPEN_JOBS, "store"),
        "loads in flight": look.count(metrics.OPEN_JOBS, "load"),
        "faults/s": look.per_second(metrics.FAULTS),
        "whole store: memory used": look.fullness("memory"),
        "whole store: MiB/s evicted": look.if_known(metrics.STORE_EVICTS, lambda rate: f"{rate / MIB:,.1f}"),
        "whole store: as of": look.if_known(metrics.STORE_READ_AT, lambda at: f"{max(0, time.time() - at):,.0f} s ago"),
        "disk tier: faults": _only_if(look.disk_faults() > 0, f"{look.disk_faults():,.0f} (see the log)"),
        "disk tier: space used": _only_if(disk, look.fullness("disk")),
        "disk tier: idle time until eviction": _only_if(disk, look.if_known(metrics.DISK_EVICTED_AGE, duration)),
        "disk tier: TB written a day": _only_if(
            disk, look.if_known(metrics.DISK_WRITES, lambda size: f"{size / 1e12:,.3f}")
        ),
    }
    if present and all(one.state is state.State.OFF for one in present):  # the other rows would look like an idle cache
        return dict.fromkeys(column) | {"cache": column["cache"]}
    return column


def _hit_rate(*engines: dict[str, float]) -> str:
    """The share of prompt tokens without prefill, since the start of these engines."""
    if any(map(_has_other_connector, engines)):
        return "- (another connector delivers KV)"
    total = sum(values.get(PROMPT_TOKENS, 0.0) for values in engines)
    cached = sum(values.get(CACHED_TOKENS, 0.0) for values in engines)
    return f"{cached / total:.1%} of {total:,.0f} prompt tokens" if total else "-"


def _has_other_connector(values: dict[str, float]) -> bool:
    """Whether vLLM's cached tokens include KV from another connector, which a prefill engine may just have computed."""
    if values.get(metrics.OTHER_CONNECTOR_TOKENS.series("")):
        return True
    # An engine that serves without its store lacks that counter.
    has_loaded = values.get(metrics.LOOKUP_TOKENS.series("hit"))
    return bool(values.get(FROM_CONNECTORS) and not has_loaded)


def _only_if(applies: bool, text: str) -> str | None:
    return text if applies else None


def scrape(url: str) -> Samples:
    """kvledger's samples of a server.

    Raises:
        KvledgerError: no server with metrics answers.
    """
    found: Samples = {}
    of_vllm = []
    for sample in _samples(url):
        metric = _metric_of(sample)
        if metric is not None:
            for label in _labels(metric, sample.labels):
                _add(found, sample, metric.series(label))
        elif sample.name in (PROMPT_TOKENS, CACHED_TOKENS):
            of_vllm.append((sample, sample.name))
        elif sample.name == TOKENS_BY_SOURCE and sample.labels.get("source") == FROM_CONNECTORS:
            of_vllm.append((sample, FROM_CONNECTORS))
    for sample, series in of_vllm if found else ():
        _add(found, sample, series)
    return found


def _metric_of(sample: Sample) -> Metric | None:
    is_ours = sample.name.startswith(metrics.PREFIX)
    return metrics.METRICS.get(sample.name.removeprefix(metrics.PREFIX)) if is_ours else None


def _add(found: Samples, sample: Sample, series: str) -> None:
    engine = sample.labels.get("engine", "")
    if process := _ray_process(sample):
        engine = f"{engine} of {process}"
    values = found.setdefault(engine, {})
    values[series] = values.get(series, 0.0) + sample.value


def _ray_process(sample: Sample) -> str:
    """Which of a Ray node's processes reports this sample. Empty without Ray."""
    if replica := sample.labels.get(under_ray.REPLICA):
        return f"replica {replica}"
    worker = sample.labels.get(under_ray.WORKER)
    return f"worker {worker[:12]}" if worker else ""


def _labels(metric: Metric, values: dict[str, str]) -> list[str]:
    """Under which labels a sample counts in `Samples`."""
    if metric is metrics.INFO:
        return [f"{name}={values.get(name, '')}" for name in metric.labels]
    if metric is metrics.STATE:
        return [f"{values.get('state')}:{values.get('cause', '')}"]
    if metric is metrics.FAULTS and values.get("fault"):
        return ["", values["fault"]]
    last = metric.labels[-1] if metric.labels else None
    return ["" if last is None or last == "store" else values.get(last, "")]


def models(url: str) -> set[tuple[str, str]]:
    """Namespace and model name of each engine of the server. Raises KvledgerError if there is no server.

    The namespace comes from the key prefix, because a secret hides its name in the store.
    """
    return {
        (sample.labels.get("key_prefix", ""), sample.labels.get("model_name", ""))
        for sample in _samples(url)
        if sample.name == metrics.INFO.full_name and sample.value
    }


def _samples(url: str) -> list[Sample]:
    """The samples of the server's running engines, under their usual names."""
    page = _page(url)
    lacks_ours = metrics.PREFIX not in page and under_ray.RAY_PREFIX not in page
    if "vllm:" in page and lacks_ours:  # the Rust front end, or a server without kvledger
        with contextlib.suppress(KvledgerError):
            page += "\n" + _page(_metrics_port_of(url))
    try:
        families = list(text_string_to_metric_families(page))
    except ValueError as error:
        raise KvledgerError(f"{url} answers, but not with Prometheus metrics; pass the vLLM server's URL") from error
    samples = [one._replace(name=under_ray.usual_name(one.name)) for family in families for one in family.samples]
    # Ray keeps the counters of a process that has ended, but not its gauges.
    running = {""} | {_ray_process(one) for one in samples if (metric := _metric_of(one)) and metric.type is Type.GAUGE}
    return [one for one in samples if _ray_process(one) in running and not math.isnan(one.value)]


def _with_scheme(server: str) -> str:
    return server if "://" in server else f"http://{server}"


def _metrics_port_of(server: str) -> str:
    url = urllib.parse.urlsplit(_with_scheme(server))
    api_port = url.port or (443 if url.scheme == "https" else 80)
    return join_address(url.hostname or "", port_beside(api_port))


def _page(server: str) -> str:
    """The server's metrics as text. A proxy reaches another loopback than ours, so this host is asked directly."""
    url = _with_scheme(server).rstrip("/") + "/metrics"
    proxy = None
    try:
        proxy = _proxy_for(urllib.parse.urlsplit(url))
        ways = [] if proxy else [urllib.request.ProxyHandler({})]
        with urllib.request.build_opener(*ways).open(url, timeout=TIMEOUT_S) as answer:
            return str(answer.read().decode())
    except (OSError, ValueError) as error:
        through = f" through the proxy {proxy}, which the environment names" if proxy else ""
        remedy = "add the host to no_proxy, or " * bool(proxy) + "pass the server's own URL, as in http://HOST:PORT"
        if isinstance(error, urllib.error.HTTPError):
            raise KvledgerError(f"{url} answers{through} with {error}; {remedy}") from error
        cause = error.reason if isinstance(error, urllib.error.URLError) else error
        raise KvledgerError(
            f"nothing answers at {url}{through} ({getattr(cause, 'strerror', None) or cause}). Start the server, and wait "
            f'until its log says "Application startup complete". If it is already running, {remedy}'
        ) from error


def _proxy_for(url: urllib.parse.SplitResult) -> str | None:
    """The proxy that the environment names for this address."""
    host = url.hostname or ""
    if is_loopback(host) or urllib.request.proxy_bypass(host):
        return None
    named = urllib.request.getproxies().get(url.scheme)
    return named and named.rpartition("@")[2]  # without a password


def table(now: Samples, before: Samples, seconds: float) -> Table:
    """One column per engine. Until the server has figures, the table says why it has none."""
    if not now:
        waiting = Table("kvledger")
        waiting.add_row(WAITING)
        return waiting
    columns = {engine: rows(Look(now[engine], before.get(engine, {}), seconds)) for engine in sorted(now)}
    shown = Table("kvledger", *(f"engine {engine}" for engine in columns))
    if len(now) > 1:
        shown.caption = f"overall hit rate of all engines: {_hit_rate(*now.values())}"
    for name in next(iter(columns.values())):
        cells = [column[name] for column in columns.values()]
        if any(cells):
            shown.add_row(name, *(cell or "-" for cell in cells))
    return shown
