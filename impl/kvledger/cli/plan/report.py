"""Which sizes `kvledger plan` calculates. The fields of `Report` are those of `--json`."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from kvledger.sizing.fleet import COMPRESSION_GAIN, Fleet
from kvledger.sizing.format import Facts
from kvledger.sizing.sample import Progress, Sample

MOST_ROWS = 12
FLAT = 0.002
"""The table ends where the hit rate is so near to its least or its best value."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    bytes: int
    memory_hit_rate: float
    disk_hit_rate: float
    disk_written_bytes_per_day: float | None
    fills: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Today:
    """The larger tier decides, because the folder also has what is in memory."""

    tier: str
    bytes: int
    hit_rate: float
    hit_rate_with_twice_the_size: float
    hit_rate_with_compression: float | None
    """None if the engines compress already."""
    written_bytes_per_day: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    requests: int
    sampled_requests: int
    seconds: float
    engines: int
    token_bytes: float
    state_bytes: float
    hit_rate_without_store: float
    hit_rate_with_endless_store: float
    today: Today | None
    sizes: list[Row]
    warnings: list[str]


def make_report(sample: Sample, fleet: Fleet, facts: Facts, sizes: Sequence[int], progress: Progress) -> Report:
    """Without `sizes`, the table has the doublings over which the hit rate changes."""
    today = _today(fleet, facts)
    rows: dict[int, Row] = {}

    def row(size: int) -> Row:
        if size not in rows:
            progress("calculating", min(1, len(rows) / (len(sizes) or MOST_ROWS)))
            disk = fleet.outcome("disk", size)
            rows[size] = Row(
                bytes=size,
                memory_hit_rate=fleet.outcome("memory", size).hit_rate,
                disk_hit_rate=disk.hit_rate,
                disk_written_bytes_per_day=disk.written_bytes_per_day,
                fills=disk.fills,
            )
        return rows[size]

    shown = set(sizes)
    if not sizes:
        unit = today.bytes if today else 1
        size = round(unit * 2.0 ** math.ceil(math.log2(max(1, fleet.all_bytes) / unit)))
        while size > 1 and fleet.outcome("disk", size // 2).hit_rate >= fleet.best_hit_rate - FLAT > fleet.own_hit_rate:
            size //= 2
        while size and len(shown) < MOST_ROWS:
            shown.add(size)
            if row(size).disk_hit_rate <= fleet.own_hit_rate + 10 * FLAT:
                break
            size //= 2
        if today:
            shown |= {today.bytes // 2, today.bytes, 2 * today.bytes} - {0}
    return Report(
        requests=sample.all_requests,
        sampled_requests=len(sample.requests),
        seconds=sample.seconds,
        engines=fleet.engines,
        token_bytes=facts.token_bytes,
        state_bytes=facts.state_bytes,
        hit_rate_without_store=fleet.own_hit_rate,
        hit_rate_with_endless_store=fleet.best_hit_rate,
        today=today,
        sizes=[row(size) for size in sorted(shown)],
        warnings=sample.warnings,
    )


def _today(fleet: Fleet, facts: Facts) -> Today | None:
    size = round(max(facts.memory_bytes, facts.disk_bytes))
    if not size:
        return None
    tier = "disk" if facts.disk_bytes >= facts.memory_bytes else "memory"
    outcome = fleet.outcome(tier, size)
    return Today(
        tier=tier,
        bytes=size,
        hit_rate=outcome.hit_rate,
        hit_rate_with_twice_the_size=fleet.outcome(tier, 2 * size).hit_rate,
        hit_rate_with_compression=None if facts.compressed else fleet.outcome(tier, COMPRESSION_GAIN * size).hit_rate,
        written_bytes_per_day=outcome.written_bytes_per_day,
    )
