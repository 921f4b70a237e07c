"""`kvledger watch`: a server's metrics as a table that fits the terminal."""

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from rich.console import Console
from rich.table import Column, Table

from kvledger.cli.gauges import CACHED_TOKENS, FROM_CONNECTORS, PROMPT_TOKENS, Samples
from kvledger.cli.units import duration
from kvledger.observe import metrics, state
from kvledger.observe.metrics import Metric

WAITING = (
    "The server has no metric of kvledger yet. If none comes with its first request, the server runs "
    "without kvledger, or with --disable-log-stats. With vLLM's Rust front end, name the address of the metrics that the "
    "server's log shows. With Ray Serve, name the metrics port of a node that runs a replica."
)
MIB, GIB = 1 << 20, 1 << 30
BRIEF_PREFIX = 24
"""How much of a key prefix fits into its row in a terminal of 80 columns. The namespace comes first, and is whole."""
BRIEF_CAUSES = 2
NAMES_WIDTH, LEAST_ENGINE_WIDTH = 35, 16
_OF_WHOLE_STORE = tuple(metric.series("") for metric in metrics.METRICS.values() if "store" in metric.labels)


@dataclass(frozen=True, slots=True)
class Look:
    """The samples of one engine now, and `seconds` before. Or those of several `engines`, taken together."""

    now: dict[str, float]
    before: dict[str, float]
    seconds: float
    engines: Sequence[dict[str, float]] = ()

    def value(self, metric: Metric, label: str = "") -> float:
        return self.now.get(metric.series(label), 0.0)

    def count(self, metric: Metric, label: str = "") -> str:
        return f"{self.value(metric, label):,.0f}"

    def per_second(self, metric: Metric, *labels: str, unit: float = 1.0, digits: int = 1) -> str:
        series = [metric.series(label) for label in labels or [""]]
        growth = sum(self.now.get(one, 0.0) - self.before.get(one, 0.0) for one in series)
        if growth < 0:  # the server has restarted
            return "-"
        return f"{growth / self.seconds / unit:,.{digits}f}"

    def share(self, metric: Metric, label: str, form: str = "{share:.1%}") -> str:
        """One label's part of the metric since the engine's start, because nothing may happen between two looks."""
        total = sum(value for series, value in self.now.items() if series.startswith(metric.series("")))
        part = self.value(metric, label)
        return form.format(part=part, share=part / total) if total else "-"

    def tokens_from(self, source: str) -> str:
        return self.share(metrics.HIT_TOKENS, source, "{part:,.0f} ({share:.0%} of hits)")

    def if_known(self, metric: Metric, text: Callable[[float], str], otherwise: str = "-") -> str:
        return text(self.value(metric)) if metric.series("") in self.now else otherwise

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
        return bool(self.superseded() or self.value(metrics.SAVED_BYTES, "state"))

    def superseded(self) -> float:
        return self.value(metrics.SUPERSEDED, "memory") + self.value(metrics.SUPERSEDED, "disk")

    def cache(self, *, brief: bool) -> str | None:
        present = _problems(self.now)
        if not present:
            return None
        worst = state.worst_first(present)[0].state
        causes = [one.cause for one in state.worst_first(present) if one.cause]
        reasons = state.describe(present).removeprefix(worst)
        if brief and causes:
            more = len(causes) - BRIEF_CAUSES
            reasons = f": {', '.join(causes[:BRIEF_CAUSES])}" + f" and {more} more" * (more > 0)
        having = sum(any(one.state is worst for one in _problems(values)) for values in self.engines)
        return f"{worst} ({having} of {len(self.engines)}){reasons}" if self.engines else f"{worst}{reasons}"

    def shares_with(self, *, brief: bool) -> str:
        if self.value(metrics.ISOLATED) >= max(1, len(self.engines)):
            return "nobody: isolated (see the log)"
        prefix, *others = self._info("key_prefix")
        if others:
            return "differs between the engines"
        if brief and len(prefix) > BRIEF_PREFIX:
            prefix = prefix[:BRIEF_PREFIX] + "…"
        return f"engines with keys {prefix}" if prefix else "-"

    def secret(self) -> str:
        (present, *others), old = self._info("secret"), max(self._info("old_secret"))
        if others:
            return "differs between the engines"
        if old:
            return f"{present} (old: {old})"
        return present or ("none" if any(self._info("key_prefix")) else "-")

    def _info(self, label: str) -> list[str]:
        """The values of one label of the current `info`. The empty one if no engine has told it."""
        start = metrics.INFO.series(f"{label}=")
        return [name.removeprefix(start) for name, on in self.now.items() if on and name.startswith(start)] or [""]


def _problems(values: dict[str, float]) -> list[state.Problem]:
    start = metrics.STATE.series("")
    present = [name.removeprefix(start).split(":", 1) for name, on in values.items() if on and name.startswith(start)]
    return [state.Problem(state.State(name), cause) for name, cause in present if name in list(state.State)]


def rows(look: Look, *, brief: bool = False) -> dict[str, str | None]:
    """One column of the table. A row is None if it does not apply. `brief` shortens the texts that can fill many lines."""
    disk = look.has_disk()
    hit, missed, declined, unanswered = (
        look.per_second(metrics.LOOKUP_TOKENS, result, digits=0) for result in ("hit", "miss", "declined", "no_answer")
    )
    loaded = look.per_second(metrics.BYTES, *metrics.LOADS, unit=MIB)
    saved = look.per_second(metrics.BYTES, "put", unit=MIB)
    of_disk = f" (disk: {look.disk_faults():,.0f} so far; see the log)" if look.disk_faults() else ""
    read = look.if_known(metrics.STORE_READ_AT, lambda at: f" (as of {duration(max(0, time.time() - at))} ago)", "")
    column = {
        "cache": look.cache(brief=brief),
        "overall hit rate": _hit_rate(*look.engines or [look.now]),
        "shares with": look.shares_with(brief=brief),
        "secret's fingerprint": look.secret(),
        "hit rate of store lookups": look.share(metrics.LOOKUP_TOKENS, "hit", "{share:.1%} of looked-up tokens"),
        "tokens from the local prefix cache": look.tokens_from(metrics.LOCAL_PREFIX_CACHE),
        "tokens from the store's memory": look.tokens_from(metrics.MEMORY),
        "tokens from the disk tier": _only_if(disk, look.tokens_from(metrics.DISK)),
        "prefill time saved (estimate)": look.if_known(metrics.COMPUTE_SAVED, "{:,.1f} s".format),
        "tokens/s looked up": f"{hit} hit, {missed} missed",
        "other tokens/s looked up": f"{declined} declined, {unanswered} unanswered",
        "MiB/s": f"{loaded} loaded, {saved} saved",
        "Mamba/window state": _only_if(
            look.has_states(),
            f"{look.share(metrics.SAVED_BYTES, 'state')} of saves, {look.superseded():,.0f} superseded",
        ),
        "KV blocks pinned by saves": f"{look.count(metrics.PINNED)} of at most {look.count(metrics.PINNED_LIMIT)}",
        "in flight": f"saves: {look.count(metrics.OPEN_JOBS, 'store')}, loads: {look.count(metrics.OPEN_JOBS, 'load')}",
        "faults/s": look.per_second(metrics.FAULTS) + of_disk,
        "whole store: memory used": look.fullness("memory"),
        "whole store: MiB/s evicted": look.if_known(metrics.STORE_EVICTS, lambda rate: f"{rate / MIB:,.1f}") + read,
        "disk tier: space used": _only_if(disk, look.fullness("disk")),
        "disk tier: idle time until eviction": _only_if(disk, look.if_known(metrics.DISK_EVICTED_AGE, duration)),
        "disk tier: TB written a day": _only_if(
            disk, look.if_known(metrics.DISK_WRITES, lambda size: f"{size / 1e12:,.3f}")
        ),
    }
    if {one.state for one in _problems(look.now)} == {state.State.OFF}:  # the other rows would look like an idle cache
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


def _together(engines: Iterable[dict[str, float]]) -> dict[str, float]:
    """The sum of the engines' samples. Each of them reports the whole store, so there the newest reading counts."""
    total: dict[str, float] = {}
    for values in sorted(engines, key=lambda values: values.get(metrics.STORE_READ_AT.series(""), 0.0)):
        for series, value in values.items():
            total[series] = value if series.startswith(_OF_WHOLE_STORE) else total.get(series, 0.0) + value
    return total


def table(now: Samples, before: Samples, seconds: float, *, brief: bool = False, together: bool = False) -> Table:
    """One column per engine, or one for all. Until the server has figures, the table says why it has none."""
    if not now:
        waiting = Table("kvledger", box=None, pad_edge=False)
        waiting.add_row(WAITING)
        return waiting
    looks = {f"engine {engine}": Look(now[engine], before.get(engine, {}), seconds) for engine in sorted(now)}
    if together:
        earlier = _together(look.before for look in looks.values())
        looks = {f"{len(now)} engines together": Look(_together(now.values()), earlier, seconds, list(now.values()))}
    columns = [rows(look, brief=brief) for look in looks.values()]
    headers = (Column(header, overflow="fold") for header in ("kvledger", *looks))
    shown = Table(*headers, box=None, pad_edge=False)
    if len(looks) > 1:
        shown.caption = f"overall hit rate of all engines: {_hit_rate(*now.values())}"
    for name in columns[0]:
        cells = [column[name] for column in columns]
        if any(cells):
            shown.add_row(name, *(cell or "-" for cell in cells))
    return shown


def fitted(now: Samples, before: Samples, seconds: float, console: Console) -> Table:
    """The most detailed table that the terminal has room for. A file or a pipe has any height."""
    is_wide_enough = console.width >= NAMES_WIDTH + len(now) * LEAST_ENGINE_WIDTH
    for together in [False] if len(now) <= 1 else [False, True] if is_wide_enough else [True]:
        for brief in (False, True):
            shown = table(now, before, seconds, brief=brief, together=together)
            # One line stays free for the shell's prompt.
            if not console.is_terminal or len(console.render_lines(shown)) < console.height:
                return shown
    return shown
