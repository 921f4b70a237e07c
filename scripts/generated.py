"""Parts of pages that are generated: tables of settings, metrics and speed, and diagrams of lives.

A part stands between two marker comments, so that the page and the code cannot drift.
Usage: python scripts/generated.py [--write]     without --write: exit 1 if a part is out of date
Needs: kvledger (`./dev setup`).
"""

import enum
import functools
import json
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from kvledger.observe.metrics import METRICS
from kvledger.protocol import LOAD_LIFE, RANK_LIFE, Life, Load
from kvledger.settings.config import reference
from kvledger.settings.loading import _WITHOUT_EFFECT

ROOT = Path(__file__).resolve().parent.parent
L = TypeVar("L", bound=enum.Enum)
DOCS = ROOT / "docs"


def shown(default: object) -> str:
    """A setting's default as the page writes it."""
    if default in (None, "", ()):
        return ""
    if isinstance(default, bool):
        return f"`{str(default).lower()}`"
    if isinstance(default, int) and default >= 1 << 20 and default % (1 << 20) == 0:
        mebibytes = default >> 20
        return f"`{mebibytes >> 10} GiB`" if mebibytes % 1024 == 0 else f"`{mebibytes} MiB`"
    return f"`{default:g}`" if isinstance(default, float) else f"`{default}`"


GROUPS = {
    "main": "global_segment_size disk_dir disk_size secret_file save_decode_cache write_policy master_server_address mode protocol",
    "storage": "compression inherit_disk_dir ssd_tier_dir max_kept_bytes embedded_linger_s embedded_dir",
    "cluster": "start_without_store master_http local_hostname device_name device_name_per_gpu metadata_server tenant_id "
    "local_kv_events",
    "sharing": "cache_prefix enable_lookup share_tp trust_media_names weights_version weights_digest fixed_weights "
    "training_run read_weights read_only_calls",
    "logs": "log_requests record_dir metrics_address trace_dir",
    "loads": "lookup_timeout_s lookup_wait_s lookup_async lookup_chunk_blocks decline_slow_loads min_load_tokens "
    "max_loads_in_flight hit_wait_s shared_load_wait_s max_prefetch_bytes load_threads silence_timeout_s load_timeout_s",
    "saves": "max_pinned_fraction max_pinned_blocks stall_timeout_s max_store_attempts retry_backoff_s refused_retry_s "
    "preferred_segment store_copies_once shutdown_timeout_s",
}
"""The settings in each table of docs/reference/settings.md. The table "others" has the rest."""


def settings_table(group: str) -> str:
    """The settings of one group, with default and meaning."""
    rows = {name: f"| `{name}` | {shown(default)} | {meaning} |\n" for name, default, meaning in reference()}
    grouped = " ".join(GROUPS.values()).split()
    names = GROUPS[group].split() if group in GROUPS else [name for name in rows if name not in grouped]
    body = "".join(rows[name] for name in names)
    return "| setting | default | meaning |\n| --- | --- | --- |\n" + body.replace("](docs/", "](../")


def names_without_effect() -> str:
    return ", ".join(f"`{name}`" for name in sorted(_WITHOUT_EFFECT)) + "\n"


def metrics_table() -> str:
    """Every metric, in the order of `kvledger.observe.metrics`."""
    rows = [
        f"| `{metric.full_name}` | {metric.type.value} | {' '.join(f'`{name}`' for name in metric.labels)} | {metric.help} |"
        for metric in METRICS.values()
    ]
    return "\n".join(["| metric | type | labels | meaning |", "| --- | --- | --- | --- |", *rows]) + "\n"


HEADLINES = {
    "16 clients, 3 of 4 prompts stored, simulated model": "busy engine: requests",
    "the same, first token at the 99th percentile": "busy engine: first token, 99th percentile",
    "one long hit": "defaults, blocks of 2,048 KiB: one long hit",
    "16 hits at once": "defaults, blocks of 2,048 KiB: 16 hits at once",
    "16 saves at once": "defaults, blocks of 2,048 KiB: 16 saves at once into a used store",
    "one long save": "defaults, blocks of 2,048 KiB: one long save into a used store",
    "one long hit from a store on TCP": "remote store, blocks of 2,048 KiB: one long hit",
}
"""The rows of the comparison's table, and the measures of `./dev bench` that they show."""
NOT_PUBLISHED = "No run of this benchmark is published.\n"
REPLAYED_MODELS = ("llama", "kimi-k3")
"""A model with full attention, and a model with recurrent state."""
REPLAY_COLUMNS = ("in-tree, memory", "kvledger, memory", "plan, endless store")
WRITE_BACK_REPLAYS = (
    ("agents, sticky", "sessions/replay", "llama"),
    ("agents, random", "replay", "llama"),
    ("chats, sticky", "chat_sessions/replay", "llama"),
    ("chats, random", "chats/replay", "llama"),
    ("chats, random, eight engines", "eight_engines/replay", "llama"),
    ("agents, sticky", "sessions/replay", "kimi-k3"),
)


def published(kind: str, name: str, benchmark: str = "") -> dict[str, Any]:
    """One of the "measures" or "curves" in bench/results, or in a benchmark's own subfolder."""
    result = json.loads((ROOT / "bench/results" / benchmark / "result.json").read_text(encoding="utf-8"))
    by_name: dict[str, dict[str, Any]] = {one["name"]: one for one in result[kind]}
    return by_name[name]


def hit_rates(curve: dict[str, Any]) -> list[list[float]]:
    """For each size of a replay, the percentage of prompt tokens that each of `REPLAY_COLUMNS` has not computed."""
    columns = [curve["series"][column] for column in REPLAY_COLUMNS]
    return [[100 - computed for computed in row] for row in zip(*columns, strict=True)]


def hit_rates_table(benchmark: str, no_store: str = "", routed: str = "") -> str:
    """`no_store` names the result that has the same replay without a store. `routed` tells equal rows of two tables apart."""
    lines = ["| model, memory of the store | in-tree | kvledger | an endless store |", "| --- | ---: | ---: | ---: |"]
    for name in REPLAYED_MODELS:
        curve = published("curves", name, benchmark)
        model = curve["x_name"].partition(":")[0] + routed
        if no_store:
            rate = 100 - published("curves", name, no_store)["series"]["no store"][0]
            lines.append(f"| {model}, no store | {rate:.1f} % | {rate:.1f} % | |")
        for gib, rates in zip(curve["x"], hit_rates(curve), strict=True):
            cells = [f"{rate:.1f} %" for rate in rates]
            lines.append(f"| {model}, {gib:,.0f} GiB | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def write_back_table() -> str:
    columns = ("in-tree, memory", "kvledger, memory", "kvledger, write-back", "plan, write-back")
    lines = [
        "| traffic, routing | model, memory of the store | in-tree | write-through | write-back | `plan` for write-back |",
        "| --- | --- | ---: | ---: | ---: | ---: |",
    ]
    for traffic, benchmark, name in WRITE_BACK_REPLAYS:
        curve = published("curves", name, benchmark)
        model = curve["x_name"].partition(":")[0]
        for row, gib in enumerate(curve["x"]):
            cells = [f"{100 - curve['series'][column][row]:.1f} %" for column in columns]
            lines.append(f"| {traffic} | {model}, {gib:,.0f} GiB | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def lead_over_in_tree(model: str) -> str:
    """kvledger's smallest and largest lead in points of the hit rate, over all sizes and both routings of coding agents."""
    curves = [published("curves", model, replay) for replay in ("replay", "sessions/replay")]
    leads = [kvledger - in_tree for curve in curves for in_tree, kvledger, _ in hit_rates(curve)]
    lowest, highest = (f"{lead:+}" if lead else "0" for lead in (round(min(leads)), round(max(leads))))
    return f"{lowest} to {highest} points"


def gains() -> str:
    """The README's headline figures. Each stands beside the figure of the in-tree connector."""
    idle = published("measures", "first token of a store hit, 8,192 tokens, TP 1")
    result = json.loads((ROOT / "bench/results/busy_gpu/memory/result.json").read_text(encoding="utf-8"))
    busy = result["configuration"]["rows"]["mean TTFT of hits from memory, ms"]
    return (
        "- **More hits with hybrid models.** Against vLLM's in-tree Mooncake connector, the hit rate of "
        f"[replayed coding agents](docs/reference/comparison.md#hit-rate) changes by {lead_over_in_tree('kimi-k3')} "
        f"with Kimi K3. Llama has only full attention, and gains nothing by default: {lead_over_in_tree('llama')}. "
        "With sticky routing and a small store, [write-back](docs/guides/storage.md#write-back) helps such a model.\n"
        "- **Faster hits on a busy engine,** because a later prefill does not overtake them. "
        "On [a simulated GPU](docs/reference/comparison.md#time-to-first-token), a hit's first token takes "
        f"{busy['kvledger']['typical']:,.0f} ms on average, and {busy['in-tree']['typical']:,.0f} ms with the in-tree connector. "
        "On [an idle CPU engine](bench/results/result.md#real-engines), the two connectors are close: "
        f"{idle['kvledger']:,.0f} ms and {idle['in_tree']:,.0f} ms for 8,192 tokens, whose prefill takes {idle['raw']:,.0f} ms.\n"
    )


def speed_table() -> str:
    """The published medians, and the worst repetition's ratio."""
    lines = ["| | in-tree | kvledger | ratio | ratio of the worst round |", "| --- | ---: | ---: | ---: | ---: |"]
    for title, name in HEADLINES.items():
        one = published("measures", name)
        unit = "requests/s" if one["unit"] == "1/s" else one["unit"]
        decimals = {"ms": 0, "requests/s": 1}.get(unit, 2)
        figures = [f"{one[side]:,.{decimals}f} {unit}" for side in ("in_tree", "kvledger")]
        lines.append(f"| {title} | {' | '.join(figures)} | {one['ratio']:.2f} | {one['spread'][0]:.2f} |")
    return "\n".join(lines) + "\n"


def scheduler_table() -> str:
    """The CPU times of `./dev bench burst`."""
    result = json.loads((ROOT / "bench/results/result.json").read_text(encoding="utf-8"))
    lines = [
        "| CPU time for each new request | no connector | in-tree | kvledger | ratio (lowest–highest) |",
        "| --- | ---: | ---: | ---: | ---: |",
    ]
    for one in result["measures"]:
        group, _, load = one["name"].partition(": ")
        if group == "CPU time for each new request":
            times = " | ".join(f"{one[side]:.1f} ms" for side in ("raw", "in_tree", "kvledger"))
            lines.append(f"| {load} | {times} | {one['ratio']:.2f} ({one['spread'][0]:.2f}–{one['spread'][1]:.2f}) |")
    return "\n".join(lines) + "\n" if lines[2:] else NOT_PUBLISHED


def result_tables(benchmark: str) -> str:
    """The published tables of a benchmark that has its own subfolder for results."""
    path = ROOT / "bench" / "results" / benchmark / "result.md"
    return path.read_text(encoding="utf-8") if path.exists() else NOT_PUBLISHED


HIT_SIDES = ("kvledger", "0.6.0", "in-tree", "vLLM's offloading")
_MEAN_HIT = "mean TTFT of hits from memory, against vLLM's own cache"
_MEAN_DISK_HIT = "mean TTFT of hits from the disk, against 0.6.0"
_DISK_SPEED = "one long hit: speed against four bare threads"
HIT_ROWS = (
    (
        "real engine: a hit's TTFT, against that of a later prompt",
        "overtaken",
        "TTFT of the hit, against the later prompt",
    ),
    ("simulated GPU: mean TTFT of hits, against vLLM's own cache", "busy_gpu/memory", _MEAN_HIT),
    ("the same with recurrent state", "busy_gpu/state", _MEAN_HIT),
    ("the same with two ranks", "busy_gpu/ranks", _MEAN_HIT),
    ("simulated GPU: p90 TTFT of hits, against vLLM's own cache", "busy_gpu/memory", _MEAN_HIT.replace("mean", "p90")),
    (
        "simulated GPU: mean TTFT of new prompts, against 0.6.0",
        "busy_gpu/memory",
        "mean TTFT of new prompts, against 0.6.0",
    ),
    ("simulated disk: mean TTFT of hits, against 0.6.0", "busy_gpu/disk", _MEAN_DISK_HIT),
    ("the same with recurrent state and two ranks", "busy_gpu/disk_state_ranks", _MEAN_DISK_HIT),
    ("simulated disk: reads of each file", "busy_gpu/disk", "reads of each file"),
    ("real disk: reads of each file", "disk_hit", "blocks of 2,048 KiB, one long hit: reads of each file"),
    ("real disk: speed against four bare threads, files of 2 MiB", "disk_hit", f"blocks of 2,048 KiB, {_DISK_SPEED}"),
    ("the same with files of 256 KiB", "disk_hit", f"blocks of 256 KiB, {_DISK_SPEED}"),
    ("idle engine: TTFT of a hit of 131,072 tokens, against the floor", "idle_hit/long", "TTFT against the floor"),
    ("the same with 2,048 tokens", "idle_hit/short", "TTFT against the floor"),
)
"""(title in the comparison, subfolder of the results, row of that result)."""


def hits_table(results: Path = ROOT / "bench/results") -> str:
    """Each title links to its whole result. A quick run counts as no result."""
    lines = [f"| typical (worst) | {' | '.join(HIT_SIDES)} |", "| --- |" + " ---: |" * len(HIT_SIDES)]
    for title, folder, row in HIT_ROWS:
        path = results / folder / "result.json"
        notes = json.loads(path.read_text(encoding="utf-8"))["configuration"] if path.exists() else None
        if notes is None or notes["quick"]:
            lines.append(f"| {title} | not measured |")
            continue
        texts = {side: f"{cell['typical']:.2f} ({cell['worst']:.2f})" for side, cell in notes["rows"][row].items()}
        cells = [texts.get(side, "–") for side in HIT_SIDES]
        lines.append(f"| [{title}](../../bench/results/{folder}/result.md) | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def life_diagram(first: L, table: Mapping[tuple[L, str], L]) -> str:
    """A table of lives as a Mermaid state diagram: its steps in the table's order, from `first` to where no step leads on."""
    steps: dict[tuple[L, L], list[str]] = {}
    for (old, action), new in table.items():
        steps.setdefault((old, new), []).append(action)
    ends = [life for life in type(first) if life not in {old for old, _ in table}]
    lines = [f"[*] --> {first.name}"]
    lines += [f"{old.name} --> {new.name}: {', '.join(actions)}" for (old, new), actions in steps.items()]
    lines += [f"{life.name} --> [*]" for life in ends]
    body = "".join(f"    {line}\n" for line in lines)
    return f"```mermaid\nstateDiagram-v2\n    direction LR\n{body}```\n"


PARTS: list[tuple[str, str, Callable[[], str]]] = [
    *(("reference/settings.md", group, functools.partial(settings_table, group)) for group in (*GROUPS, "others")),
    ("reference/settings.md", "without effect", names_without_effect),
    ("reference/metrics.md", "metrics", metrics_table),
    ("../README.md", "gains", gains),
    ("reference/comparison.md", "agents", functools.partial(hit_rates_table, "replay", "no_store/replay")),
    (
        "reference/comparison.md",
        "sessions",
        functools.partial(hit_rates_table, "sessions/replay", "sessions/replay", " by session"),
    ),
    ("reference/comparison.md", "write-back", write_back_table),
    ("reference/comparison.md", "chats", functools.partial(hit_rates_table, "chats/replay")),
    ("reference/comparison.md", "hits", hits_table),
    ("reference/comparison.md", "speed", speed_table),
    ("reference/comparison.md", "scheduler", scheduler_table),
    ("reference/comparison.md", "peers", functools.partial(result_tables, "peers")),
    ("internals/protocol.md", "RANK_LIFE", lambda: life_diagram(Life.QUEUED, RANK_LIFE)),
    ("internals/protocol.md", "LOAD_LIFE", lambda: life_diagram(Load.NONE, LOAD_LIFE)),
]
"""(page in docs/, name in its markers, what makes the part)."""


def renewed(page: str, text: str) -> str:
    """The page's text with its generated parts as they should be.

    Raises:
        ValueError: a marker is not there, so the part would be nowhere.
    """
    for name, make in [(name, make) for where, name, make in PARTS if where == page]:
        begin, end = f"<!-- {name}: begin -->\n", f"<!-- {name}: end -->"
        if text.count(begin) != 1 or text.count(end) != 1:
            raise ValueError(f"docs/{page}: the markers {begin.strip()} and {end} must stand there once each")
        before, _, rest = text.partition(begin)
        text = before + begin + make() + end + rest.partition(end)[2]
    return text


def outputs() -> dict[Path, str]:
    """Every page with generated parts, as it should be."""
    pages = dict.fromkeys(where for where, _, _ in PARTS)
    return {DOCS / page: renewed(page, (DOCS / page).read_text(encoding="utf-8")) for page in pages}


def main() -> int:
    """Check the pages, or write them with `--write`; the exit code."""
    stale = 0
    for path, new in outputs().items():
        if path.read_text(encoding="utf-8") == new:
            continue
        if "--write" in sys.argv[1:]:
            path.write_text(new, encoding="utf-8")
        else:
            stale = 1
            name = path.relative_to(ROOT)
            print(f"{name}: generated parts out of date: python scripts/generated.py --write", file=sys.stderr)
    return stale


if __name__ == "__main__":
    sys.exit(main())
