"""`kvledger watch`: the metrics of a running server as a table that renews itself."""

import re
import time
import urllib.parse
import urllib.request
from collections.abc import Callable

from prometheus_client import Metric as MetricFamily
from prometheus_client.parser import text_string_to_metric_families
from rich.markup import escape
from rich.table import Table

from kvledger.errors import KvledgerError
from kvledger.observe import metrics
from kvledger.observe.metrics import Metric

TIMEOUT_S = 10.0
Samples = dict[tuple[str, str], float]
"""Values by engine, and by metric with its last label: what several ranks or threads say is added up.

`info` has one entry for each of its labels, as NAME=VALUE.
"""

WAITING = (
    "The server has no metric of kvledger yet. The figures come with its first request. If they do not, the server runs "
    "without kvledger, or with --disable-log-stats."
)
MIB, GIB = 1 << 20, 1 << 30
_LOOPBACK = re.compile(r"127\.[\d.]+|::1|(.*\.)?localhost", re.ASCII)


def _per_second(metric: Metric, *labels: str, unit: float = 1.0) -> Callable[[Samples, Samples, str, float], str]:
    def shown(now: Samples, before: Samples, engine: str, seconds: float) -> str:
        keys = [(engine, metric.series(label)) for label in labels or [""]]
        growth = sum(now.get(key, 0.0) - before.get(key, 0.0) for key in keys)
        return f"{growth / seconds / unit:,.1f}"

    return shown


def _value(metric: Metric, label: str = "") -> Callable[[Samples, Samples, str, float], str]:
    return lambda now, _before, engine, _seconds: f"{now.get((engine, metric.series(label)), 0.0):,.0f}"


def _hit_rate(now: Samples, _before: Samples, engine: str, _seconds: float) -> str:
    """Since the engine's start: between two looks there may have been no lookup."""
    results = "hit", "declined", "miss", "no_answer"
    hit, *others = (now.get((engine, metrics.LOOKUP_TOKENS.series(result)), 0.0) for result in results)
    asked = hit + sum(others)
    return f"{hit / asked:.1%}" if asked else "-"


def _source(source: str) -> Callable[[Samples, Samples, str, float], str]:
    """Since the engine's start, like the hit rate."""

    def shown(now: Samples, _before: Samples, engine: str, _seconds: float) -> str:
        sources = metrics.OWN_CACHE, metrics.MEMORY, metrics.DISK, metrics.UNKNOWN_TIER
        hits = {one: now.get((engine, metrics.HIT_TOKENS.series(one)), 0.0) for one in sources}
        total = sum(hits.values())
        return f"{hits[source]:,.0f} ({hits[source] / total:.0%})" if total else "-"

    return shown


def _state_share(now: Samples, _before: Samples, engine: str, _seconds: float) -> str:
    """Since the engine's start, like the hit rate."""
    state, attention = (now.get((engine, metrics.SAVED_BYTES.series(one)), 0.0) for one in ("state", "attention"))
    return f"{state / (state + attention):.1%}" if state + attention else "-"


def _if_known(metric: Metric, text: Callable[[float], str]) -> Callable[[Samples, Samples, str, float], str]:
    def shown(now: Samples, _before: Samples, engine: str, _seconds: float) -> str:
        value = now.get((engine, metric.series("")))
        return "-" if value is None else text(value)

    return shown


def _fullness(tier: str) -> Callable[[Samples, Samples, str, float], str]:
    def shown(now: Samples, _before: Samples, engine: str, _seconds: float) -> str:
        used, capacity = (now.get((engine, one.series(tier))) for one in (metrics.STORE_USED, metrics.STORE_CAPACITY))
        if used is None:
            return "-"
        return f"{used / capacity:.1%} of {capacity / GIB:,.2f} GiB" if capacity else f"{used / GIB:,.2f} GiB"

    return shown


def _shares_with(now: Samples, _before: Samples, engine: str, _seconds: float) -> str:
    if now.get((engine, metrics.ALONE.series(""))):
        return "nobody (the log says why)"
    return _info(now, engine, "key_prefix") or "-"


def _secret(now: Samples, _before: Samples, engine: str, _seconds: float) -> str:
    present, old = _info(now, engine, "secret"), _info(now, engine, "old_secret")
    if old:
        return f"{present} (old: {old})"
    return present or ("none" if _info(now, engine, "key_prefix") else "-")


def _info(now: Samples, engine: str, label: str) -> str:
    """One label of the engine's current `info`. Empty if the engine has not told it."""
    start = metrics.INFO.series(f"{label}=")
    values = (
        name.removeprefix(start) for (of, name), on in now.items() if on and of == engine and name.startswith(start)
    )
    return escape(next(values, ""))


ROWS: dict[str, Callable[[Samples, Samples, str, float], str]] = {
    "shares with": _shares_with,
    "secret's fingerprint": _secret,
    "hit rate": _hit_rate,
    "tokens from vLLM's own cache": _source(metrics.OWN_CACHE),
    "tokens from the store's memory": _source(metrics.MEMORY),
    "tokens from the store's disks": _source(metrics.DISK),
    "computing saved by the store (estimate)": _if_known(metrics.COMPUTE_SAVED, "{:,.1f} s".format),
    "tokens/s found in the store": _per_second(metrics.LOOKUP_TOKENS, "hit"),
    "tokens/s stored, but declined": _per_second(metrics.LOOKUP_TOKENS, "declined"),
    "tokens/s not found": _per_second(metrics.LOOKUP_TOKENS, "miss"),
    "tokens/s without an answer": _per_second(metrics.LOOKUP_TOKENS, "no_answer"),
    "MiB/s loaded": _per_second(metrics.BYTES, *metrics.LOADS, unit=MIB),
    "MiB/s saved": _per_second(metrics.BYTES, "put", unit=MIB),
    "states' share of the saved bytes": _state_share,
    "old states' objects removed from memory": _value(metrics.SUPERSEDED, "memory"),
    "old states' files that go first": _value(metrics.SUPERSEDED, "disk"),
    "KV blocks held by saves": _value(metrics.PINNED),
    "most that they may hold": _value(metrics.PINNED_LIMIT),
    "store jobs open": _value(metrics.OPEN_JOBS, "store"),
    "load jobs open": _value(metrics.OPEN_JOBS, "load"),
    "faults/s": _per_second(metrics.FAULTS),
    "whole store: memory used": _fullness("memory"),
    "whole store: disks used": _fullness("disk"),
    "whole store: MiB/s evicted": _if_known(metrics.STORE_EVICTS, lambda rate: f"{rate / MIB:,.1f}"),
    "whole store: as of": _if_known(metrics.STORE_READ_AT, lambda at: f"{max(0, time.time() - at):,.0f} s ago"),
}


def scrape(url: str) -> Samples:
    """kvledger's samples of a server. A server that has served nothing has none.

    Raises:
        KvledgerError: no server with metrics answers.
    """
    found: Samples = {}
    for family in _families(url):
        for sample in family.samples:
            metric = metrics.METRICS.get(sample.name.removeprefix(metrics.PREFIX))
            if metric is None or not sample.name.startswith(metrics.PREFIX):
                continue
            for label in _labels(metric, sample.labels):
                key = sample.labels.get("engine", ""), metric.series(label)
                found[key] = found.get(key, 0.0) + sample.value
    return found


def _labels(metric: Metric, values: dict[str, str]) -> list[str]:
    """Under which labels a sample counts in `Samples`."""
    if metric is metrics.INFO:
        return [f"{name}={values.get(name, '')}" for name in metric.labels]
    last = metric.labels[-1] if metric.labels else None
    return ["" if last is None or last in ("fault", "store") else values.get(last, "")]


def models(url: str) -> set[tuple[str, str]]:
    """Namespace and model name of each engine of the server. Raises KvledgerError if there is no server.

    The namespace comes from the key prefix, because a secret hides its name in the store. Earlier releases tell no key prefix.
    """
    return {
        (sample.labels.get("key_prefix") or sample.labels["namespace"], sample.labels.get("model_name", ""))
        for family in _families(url)
        for sample in family.samples
        if sample.name == metrics.INFO.full_name and sample.value
    }


def _families(url: str) -> list[MetricFamily]:
    page = _page(url)
    try:
        return list(text_string_to_metric_families(page))
    except ValueError as error:
        raise KvledgerError(f"{url} answers, but not with Prometheus metrics; name vLLM's address") from error


def _page(url: str) -> str:
    return _ask(f"{url.rstrip('/')}/metrics" if "://" in url else f"http://{url.rstrip('/')}/metrics")


def _ask(url: str) -> str:
    """The answer's text. A proxy reaches another loopback than ours, so this host is asked directly."""
    proxy = None
    try:
        proxy = _proxy_for(urllib.parse.urlsplit(url))
        ways = [] if proxy else [urllib.request.ProxyHandler({})]
        with urllib.request.build_opener(*ways).open(url, timeout=TIMEOUT_S) as answer:
            return str(answer.read().decode())
    except (OSError, ValueError) as error:
        through = f" through the proxy {proxy}, which the environment names" if proxy else ""
        remedy = "add the host to no_proxy, or name" if proxy else "name"
        raise KvledgerError(f"no answer from {url}{through} ({error}); {remedy} vLLM's address") from error


def _proxy_for(url: urllib.parse.SplitResult) -> str | None:
    """The proxy that the environment names for this address."""
    host = url.hostname or ""
    if _LOOPBACK.fullmatch(host) or urllib.request.proxy_bypass(host):
        return None
    named = urllib.request.getproxies().get(url.scheme)
    return named and named.rpartition("@")[2]  # without a password


def table(now: Samples, before: Samples, seconds: float) -> Table:
    """One column per engine. Until the server has figures, the table says why it has none."""
    if not now:
        waiting = Table("kvledger")
        waiting.add_row(WAITING)
        return waiting
    engines = sorted({engine for engine, _ in now})
    shown = Table("kvledger", *(f"engine {engine}" for engine in engines))
    for name, value in ROWS.items():
        shown.add_row(name, *(value(now, before, engine, seconds) for engine in engines))
    return shown
