"""A report of `kvledger plan` for people: a table for each tier, and what follows for today's store."""

from collections.abc import Iterator

from rich.table import Table

from kvledger.analysis.sizing.routing import Routing
from kvledger.cli import units
from kvledger.cli.common import bar, console, wide_console
from kvledger.cli.plan.report import CLEAR_GAIN, OtherRouting, Report, Today, write_back_pays
from kvledger.mooncake.host.memory import readable

BAR = 20
ROUTED = {Routing.RECORDED: "as recorded", Routing.RANDOM: "at random", Routing.SESSION: "by session"}
_COST_OF_WRITE_BACK = (
    "A restart then loses what only the GPUs hold, even with a disk tier. "
    "Write-back does not apply to disaggregated prefill."
)


def show(report: Report) -> None:
    console.print("\n".join(_traffic(report)))
    for table in (_memory_table(report), _disk_table(report)):
        if table.row_count:
            console.print()
            wide_console.print(table)
    paragraphs = [_legend(report)]
    if report.today is not None:
        paragraphs.append(_today(report, report.today))
    paragraphs.append(_write_policy(report))
    if report.other_routing is not None:
        paragraphs.append(_other_routing(report.other_routing))
    for lines in paragraphs:
        console.print()
        console.print("\n".join(lines))


def _traffic(report: Report) -> Iterator[str]:
    engines = "1 engine" if report.engines == 1 else f"{report.engines:,} engines, routed {ROUTED[report.routing]}"
    duration = f" in {units.duration(report.seconds)}" if report.seconds else ""
    yield f"{units.count(report.requests, 'request')}{duration}, on {engines}."
    if report.model is not None:
        yield f"The model is {report.model}."
    state = (
        f" A prompt's Mamba state and sliding windows take {readable(report.state_bytes)}."
        if report.state_bytes
        else ""
    )
    yield f"A token takes {readable(report.token_bytes)} in the store.{state}"
    if report.prompt_tokens_per_second is None:
        yield "The requests span no time, so there are no rates and no wear."
    else:
        computed = report.prompt_tokens_per_second * (1 - report.hit_rate_without_store)
        yield f"Without a store, the prefill is {_tokens(computed)} tokens a second."


def _headings(report: Report) -> list[str]:
    write_back = ["with\nwrite-back"] if report.write_back_applies else []
    return ["hit rate", *write_back, "saved\ntokens/s", "reads,\nGB/s", "busiest\nminute"]


def _table(*headings: str) -> Table:
    table = Table(box=None, pad_edge=False)
    for heading in headings:
        table.add_column(heading, justify="right", min_width=0 if table.columns else len("* 122.9 GiB"))
    table.add_column()
    return table


def _memory_table(report: Report) -> Table:
    table = _table("memory", *_headings(report))
    todays = report.today.memory_bytes if report.today else 0
    blanks = [""] * (len(_headings(report)) - 1)
    least = report.hit_rate_without_store
    table.add_row("no store", f"{least:.1%}", *blanks, bar(BAR * least))
    for row in report.sizes:
        table.add_row(
            _size(row.bytes, fills=row.memory_fills),
            *_percents(row.memory_hit_rate, row.memory_hit_rate_with_write_back),
            _tokens(row.memory_saved_tokens_per_second),
            _scaled(row.memory_read_bytes_per_second, 1e9),
            _scaled(row.memory_peak_read_bytes_per_second, 1e9),
            bar(BAR * row.memory_hit_rate) + (" < today" if row.bytes == todays else ""),
        )
    best = report.hit_rate_with_endless_store
    table.add_row("endless", f"{best:.1%}", *blanks, bar(BAR * best))
    return table


def _disk_table(report: Report) -> Table:
    table = _table("disk", *_headings(report), "writes,\nTB a day")
    todays = report.today.disk_bytes if report.today else 0
    memory = report.today.memory_bytes if report.today else 0
    for row in report.sizes:
        if row.bytes >= memory:
            table.add_row(
                _size(row.bytes, fills=row.fills),
                *_percents(row.disk_hit_rate, row.disk_hit_rate_with_write_back),
                _tokens(row.disk_saved_tokens_per_second),
                _scaled(row.disk_read_bytes_per_second, 1e9),
                _scaled(row.disk_peak_read_bytes_per_second, 1e9),
                _scaled(row.disk_written_bytes_per_day, 1e12),
                "< today" if row.bytes == todays else "",
            )
    return table


def _legend(report: Report) -> Iterator[str]:
    yield "The hit rate is the share of prompt tokens that need no prefill."
    if report.hit_rate_without_store:
        yield "It includes the local prefix cache, and the saved tokens are what the store saves beyond that cache."
    else:
        yield "The local prefix cache has no hits here, so the store saves all these tokens. --engine-cache sets its size."
    yield "The last row of the memory table shows an unlimited cache."
    if report.write_back_applies:
        yield 'Except for the hit rate "with write-back", the tables are for the default policy, write-through.'
    if report.today is not None and report.today.memory_bytes:
        memory = readable(report.today.memory_bytes)
        yield f"A disk reads only what the memory of {memory} lacks. A smaller disk adds nothing."
    if not all(row.fills for row in report.sizes):
        yield "* The requests do not fill this size. A longer period may show more hits."
    if report.today is None:
        yield "Add your current sizes with --memory and --disk to see the gain from each tier, twice the size, or packing."


def _today(report: Report, today: Today) -> Iterator[str]:
    if today.write_policy == "write_back":
        yield "The engines currently use write-back, so these figures are for write-back."
    if today.memory_bytes:
        gain = _gain(report, today.hit_rate_without_disk - report.hit_rate_without_store)
        yield f"The current memory of {readable(today.memory_bytes)} has a hit rate of {today.hit_rate_without_disk:.1%}. {gain}"
        yield from _reads(today.memory_read_bytes_per_second, today.memory_peak_read_bytes_per_second)
    if today.tier == "disk":
        gain = _gain(report, today.hit_rate - today.hit_rate_without_disk)
        yield f"The current disk of {readable(today.disk_bytes)} has a hit rate of {today.hit_rate:.1%}. {gain}"
        yield from _reads(today.disk_read_bytes_per_second, today.disk_peak_read_bytes_per_second)
        if today.written_bytes_per_day is not None:
            yield f"  It takes {_scaled(today.written_bytes_per_day, 1e12)} TB of writes a day."
    elif today.disk_bytes:
        yield f"The current disk of {readable(today.disk_bytes)} adds no hits, because it is smaller than the memory."
    changes = {
        f"Twice the {today.tier}": today.hit_rate_with_twice_the_size,
        "Packing of bf16 KV": today.hit_rate_with_compression,
    }
    for change, rate in changes.items():
        if rate is not None:
            saved = max(0, rate - today.hit_rate) / (1 - today.hit_rate or 1)
            yield f"{change} would give a hit rate of {rate:.1%}, which saves {saved:.0%} of the current prefill."


def _write_policy(report: Report) -> Iterator[str]:
    today = report.today
    if not report.write_back_applies:
        subject = (
            "a model with Mamba state or sliding windows"
            if report.state_bytes
            else "engines without a local prefix cache"
        )
        yield f"Write-back does not apply to {subject}, so keep write_policy: write_through."
    elif today is None:
        yield from _write_policy_by_size(report)
    else:
        policy = today.recommended_write_policy
        advice = f"{'Keep' if policy == today.write_policy else 'Set'} write_policy: {policy}."
        through, back = today.hit_rate_with_write_through, today.hit_rate_with_write_back or 0
        rates = f"{through:.1%} with write-through, and {back:.1%} with write-back"
        yield f"{advice} The current {today.tier} has a hit rate of {rates}."
        if policy == "write_back":
            yield _COST_OF_WRITE_BACK
        elif round(back, 3) > round(through, 3):
            yield "That gain is too small, because with write-back a restart loses what only the GPUs hold."


def _write_policy_by_size(report: Report) -> Iterator[str]:
    rows = [row for row in report.sizes if write_back_pays(row.memory_hit_rate, row.memory_hit_rate_with_write_back)]
    points = f"{100 * CLEAR_GAIN:g} points"
    if rows:
        *others, last = (readable(row.bytes) for row in rows)
        sizes = f"{', '.join(others)} or {last}" if others else last
        yield f"Choose write_policy: write_back for a memory of {sizes}, where it gains at least {points}."
        yield _COST_OF_WRITE_BACK
    else:
        yield f"Choose write_policy: write_through. Write-back does not gain {points} with any of these memory sizes."


def _gain(report: Report, share: float) -> str:
    points = f"It adds {100 * share:.1f} points"
    if report.prompt_tokens_per_second is None:
        return f"{points}."
    return f"{points}, or {_tokens(share * report.prompt_tokens_per_second)} tokens a second."


def _reads(mean: float | None, peak: float | None) -> Iterator[str]:
    if mean:
        yield f"  It must read {_scaled(mean, 1e9)} GB/s, and {_scaled(peak, 1e9)} GB/s in the busiest minute."


def _other_routing(other: OtherRouting) -> Iterator[str]:
    today = "" if other.hit_rate_today is None else f", and {other.hit_rate_today:.1%} with the current store"
    without = f"{other.hit_rate_without_store:.1%} without a store"
    yield f"Routed {ROUTED[other.routing]}, the engines would have a hit rate of {without}{today}."
    if other.hit_rate_today is not None and write_back_pays(other.hit_rate_today, other.hit_rate_today_with_write_back):
        yield f"Write-back would raise that to {other.hit_rate_today_with_write_back:.1%}."
    yield f"--routing {other.routing} shows those tables."


def _size(size: int, *, fills: bool) -> str:
    return readable(size) if fills else f"* {readable(size)}"


def _percents(*shares: float | None) -> list[str]:
    return [f"{share:.1%}" for share in shares if share is not None]


def _tokens(count: float | None) -> str:
    return "" if count is None else f"{count:,.0f}"


def _scaled(size: float | None, unit: float) -> str:
    if size is None:
        return ""
    if 0 < size < unit / 1000:
        return "< 0.001"
    return f"{size / unit:,.{3 if 0 < size < unit else 1}f}"
