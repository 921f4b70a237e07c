"""Which sizes `kvledger plan` calculates. The fields of `Report` are those of `--json`.

A rate is None if the trace has no duration. A *peak* is the rate of the busiest minute.
"""

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass

from kvledger.analysis.sizing.fleet import Fleet
from kvledger.analysis.sizing.period import Gap
from kvledger.analysis.sizing.routing import Routing
from kvledger.analysis.sizing.trace import Progress
from kvledger.cache.packed_size import GAIN
from kvledger.cli.plan.scenario import Scenario
from kvledger.scheduler.request_log.format import Facts

MOST_ROWS = 12
FLAT = 0.002
"""The table ends where the hit rate is so near to its least or its best value."""
CLEAR_GAIN = 0.02
"""A smaller gain of write-back is within the calculation's error, and does not pay for the loss at a restart."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A size as the memory, and as the disk. The disk reads only what today's memory lacks.

    The figures are for write-through, except the last two. These are None if write-back does not apply.
    """

    bytes: int
    memory_hit_rate: float
    memory_saved_tokens_per_second: float | None
    memory_read_bytes_per_second: float | None
    memory_peak_read_bytes_per_second: float | None
    memory_fills: bool
    disk_hit_rate: float
    disk_saved_tokens_per_second: float | None
    disk_read_bytes_per_second: float | None
    disk_peak_read_bytes_per_second: float | None
    disk_written_bytes_per_day: float | None
    fills: bool
    memory_hit_rate_with_write_back: float | None
    disk_hit_rate_with_write_back: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Today:
    """The larger tier decides, because the disk tier also has what is in memory. The figures are for `write_policy`."""

    tier: str
    bytes: int
    memory_bytes: int
    disk_bytes: int
    write_policy: str
    """That of the latest recorded engine, or else the default."""
    recommended_write_policy: str
    hit_rate: float
    hit_rate_with_write_through: float
    hit_rate_with_write_back: float | None
    hit_rate_without_disk: float
    hit_rate_with_twice_the_size: float
    hit_rate_with_compression: float | None
    """None if the engines pack already."""
    written_bytes_per_day: float | None
    saved_tokens_per_second: float | None
    memory_read_bytes_per_second: float | None
    memory_peak_read_bytes_per_second: float | None
    disk_read_bytes_per_second: float | None
    disk_peak_read_bytes_per_second: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class OtherRouting:
    routing: Routing
    hit_rate_without_store: float
    hit_rate_today: float | None
    hit_rate_today_with_write_back: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    requests: int
    seconds: float
    counted_seconds: float
    """Without the warm-up and the idle gaps."""
    idle_gaps: list[Gap]
    engines: int
    routing: Routing
    model: str | None
    token_bytes: float
    state_bytes: float
    prompt_tokens_per_second: float | None
    hit_rate_without_store: float
    hit_rate_with_endless_store: float
    write_back_applies: bool
    today: Today | None
    other_routing: OtherRouting | None
    sizes: list[Row]
    warnings: list[str]


def make_report(scenario: Scenario, sizes: Sequence[int], progress: Progress) -> Report:
    """Without `sizes`, the table has the doublings over which the hit rate changes."""
    other_routing = _other_routing(scenario)  # first, so that only one fleet is in memory
    fleet = scenario.fleet(scenario.routing)
    today = _today(fleet, scenario.facts)
    shown = sorted(set(sizes) or _telling_sizes(fleet, today, progress))
    rows = []
    for done, size in enumerate(shown):
        progress("calculating", done / len(shown))
        rows.append(_row(fleet, size))
    model = scenario.question.model
    return Report(
        requests=scenario.traffic.count,
        seconds=scenario.seconds,
        counted_seconds=scenario.period.seconds,
        idle_gaps=scenario.period.gaps,
        engines=fleet.engines,
        routing=scenario.routing,
        model=None if model is None else f"{model.name} ({model.served_with})",
        token_bytes=scenario.facts.token_bytes,
        state_bytes=scenario.facts.state_bytes,
        prompt_tokens_per_second=scenario.period.per_second(fleet.tokens),
        hit_rate_without_store=fleet.own_hit_rate,
        hit_rate_with_endless_store=fleet.unlimited.hit_rate,
        write_back_applies=fleet.can_write_back,
        today=today,
        other_routing=other_routing,
        sizes=rows,
        warnings=list(scenario.warnings(fleet.unlimited.hit_rate)),
    )


def _telling_sizes(fleet: Fleet, today: Today | None, progress: Progress) -> set[int]:
    shown: set[int] = set()

    def hit_rate(size: int) -> float:
        progress("choosing sizes", len(shown) / MOST_ROWS)
        return fleet.outcome("disk", size).hit_rate

    unit = today.bytes if today else 1
    size = round(unit * 2.0 ** math.ceil(math.log2(max(1, fleet.all_bytes) / unit)))
    while size > 1 and hit_rate(size // 2) >= fleet.unlimited.hit_rate - FLAT > fleet.own_hit_rate:
        size //= 2
    while size and len(shown) < MOST_ROWS:
        shown.add(size)
        if max(hit_rate(size), _with_write_back(fleet, "disk", size) or 0) <= fleet.own_hit_rate + 10 * FLAT:
            break
        size //= 2
    if today is None:
        return shown
    given = {today.memory_bytes, today.disk_bytes} - {0}
    shown |= {today.bytes // 2, 2 * today.bytes} - {0}
    return given | {size for size in shown if not any(math.isclose(size, one, rel_tol=0.1) for one in given)}


def _row(fleet: Fleet, size: int) -> Row:
    memory = fleet.outcome("memory", size)
    disk = fleet.outcome("disk", size)
    return Row(
        bytes=size,
        memory_hit_rate=memory.hit_rate,
        memory_saved_tokens_per_second=memory.saved_tokens_per_s,
        memory_read_bytes_per_second=memory.memory_reads.mean,
        memory_peak_read_bytes_per_second=memory.memory_reads.peak,
        memory_fills=memory.fills,
        disk_hit_rate=disk.hit_rate,
        disk_saved_tokens_per_second=disk.saved_tokens_per_s,
        disk_read_bytes_per_second=disk.disk_reads.mean,
        disk_peak_read_bytes_per_second=disk.disk_reads.peak,
        disk_written_bytes_per_day=disk.written_bytes_per_day,
        fills=disk.fills,
        memory_hit_rate_with_write_back=_with_write_back(fleet, "memory", size),
        disk_hit_rate_with_write_back=_with_write_back(fleet, "disk", size),
    )


def _with_write_back(fleet: Fleet, tier: str, size: int) -> float | None:
    return fleet.outcome(tier, size, write_back=True).hit_rate if fleet.can_write_back and size else None


def write_back_pays(through: float, back: float | None) -> bool:
    """Takes the hit rates of the two policies."""
    return back is not None and back - through >= CLEAR_GAIN


def _larger_tier(facts: Facts) -> tuple[str, int]:
    tier = "disk" if facts.disk_bytes >= facts.memory_bytes else "memory"
    return tier, round(max(facts.memory_bytes, facts.disk_bytes))


def _today(fleet: Fleet, facts: Facts) -> Today | None:
    tier, size = _larger_tier(facts)
    if not size:
        return None
    outcome_of = functools.partial(fleet.outcome, write_back=facts.writes_back)
    outcome = outcome_of(tier, size)
    through, back = fleet.outcome(tier, size).hit_rate, _with_write_back(fleet, tier, size)
    return Today(
        tier=tier,
        bytes=size,
        memory_bytes=round(facts.memory_bytes),
        disk_bytes=round(facts.disk_bytes),
        write_policy="write_back" if facts.writes_back and fleet.can_write_back else "write_through",
        recommended_write_policy="write_back" if write_back_pays(through, back) else "write_through",
        hit_rate=outcome.hit_rate,
        hit_rate_with_write_through=through,
        hit_rate_with_write_back=back,
        hit_rate_without_disk=outcome_of("memory", facts.memory_bytes).hit_rate,
        hit_rate_with_twice_the_size=outcome_of(tier, 2 * size).hit_rate,
        hit_rate_with_compression=None if facts.compressed else outcome_of(tier, GAIN * size).hit_rate,
        written_bytes_per_day=outcome.written_bytes_per_day,
        saved_tokens_per_second=outcome.saved_tokens_per_s,
        memory_read_bytes_per_second=outcome.memory_reads.mean,
        memory_peak_read_bytes_per_second=outcome.memory_reads.peak,
        disk_read_bytes_per_second=outcome.disk_reads.mean,
        disk_peak_read_bytes_per_second=outcome.disk_reads.peak,
    )


def _other_routing(scenario: Scenario) -> OtherRouting | None:
    routing = scenario.other_routing()
    if routing is None:
        return None
    fleet = scenario.fleet(routing)
    tier, size = _larger_tier(scenario.facts)
    return OtherRouting(
        routing=routing,
        hit_rate_without_store=fleet.own_hit_rate,
        hit_rate_today=fleet.outcome(tier, size, write_back=scenario.facts.writes_back).hit_rate if size else None,
        hit_rate_today_with_write_back=_with_write_back(fleet, tier, size),
    )
