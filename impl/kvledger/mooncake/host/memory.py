"""How much memory a process can still take here: what the host has left, and what its container's limit leaves."""

from collections.abc import Iterator
from pathlib import Path

from kvledger.errors import ConfigError
from kvledger.mooncake.host.cgroups import CGROUPS, groups_of

SMALLEST_SEGMENT = 16 << 20
"""Mooncake has no smaller ones."""
FOR_ENGINE = 16 << 30
GIB = 1 << 30
SPARE = 0.9
"""Free memory varies, and a chosen size must still fit when the store takes it."""
_VERSIONS = (
    # limit, usage, and what of the usage is cache that the kernel gives back
    ("memory.max", "memory.current", ("inactive_file", "active_file")),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", ("total_inactive_file", "total_active_file")),
)


def memory_available(proc: Path = Path("/proc"), cgroups: Path = CGROUPS) -> int:
    """Bytes that this process can take without swapping, and without being ended for want of memory."""
    host = _numbers(proc / "meminfo")["MemAvailable:"] * 1024
    return min([host, *(left for group in groups_of("memory", proc, cgroups) for left in _left(group))])


def readable(size: float) -> str:
    """A number of bytes, for people."""
    for unit, power in (("PiB", 5), ("TiB", 4), ("GiB", 3), ("MiB", 2), ("KiB", 1)):
        if size >= 1024**power:
            return f"{size / 1024**power:.4g} {unit}"
    return f"{size:.0f} bytes"


def shared_in_use() -> int:
    """All shared memory of this host that has its pages. A store takes its pages one after the other."""
    return _numbers(Path("/proc/meminfo")).get("Shmem:", 0) * 1024


def room_for_store(*, has: int = 0, beside_engine: bool = False) -> int:
    """The largest store that fits. An engine keeps a quarter, up to FOR_ENGINE.

    `has` is what the store has taken already; below 0, what it needs besides.
    """
    there = max(0, memory_available() + has)
    return there - min(there // 4, FOR_ENGINE) * beside_engine


def grown_size(wanted: int, present: int, *, has: int) -> int:
    """How far a store of `present` bytes should grow towards `wanted`, beside an engine. `has` is as in `room_for_store`."""
    fits = int(SPARE * room_for_store(has=has, beside_engine=True))
    if wanted <= fits:
        return max(wanted, present)
    # Without this margin, each start that finds a little more free memory would grow the store.
    return fits - fits % GIB if fits >= present / SPARE + GIB else present


def check_segment(
    segment_bytes: int, *, has: int = 0, source: str | None = None, beside_engine: bool = False, times: int = 1
) -> None:
    """Memory is taken page by page, so that a store may start that the host cannot fill.

    `source` is where `segment_bytes` was set. So many `times` this host gives that size. See also `room_for_store`.

    Raises:
        ConfigError: this host cannot hold a segment of that size, or Mooncake has none so small.
    """
    if 0 < segment_bytes < SMALLEST_SEGMENT:
        remedy = f"a segment of Mooncake's has at least {SMALLEST_SEGMENT} bytes; use that or more"
        raise ConfigError("global_segment_size", segment_bytes, remedy, source)
    most = room_for_store(has=has, beside_engine=beside_engine) // times
    if segment_bytes > most:
        to_whom = (f" for each of {times} ranks" if times > 1 else "") + " beside an engine" * beside_engine
        remedy = f"this host, or this container's limit, can give {most} bytes ({readable(most)}){to_whom}; use less"
        raise ConfigError("global_segment_size", segment_bytes, remedy, source)


def _left(group: Path) -> Iterator[int]:
    for limit, usage, cache in _VERSIONS:
        if not (group / limit).is_file() or not (group / usage).is_file():
            continue
        most = (group / limit).read_text(encoding="ascii").strip()
        if most != "max":
            given_back = _numbers(group / "memory.stat")
            used = int((group / usage).read_text(encoding="ascii"))
            yield max(0, int(most) - used + sum(given_back.get(name, 0) for name in cache))


def _numbers(path: Path) -> dict[str, int]:
    """A file of lines that are a name and a number."""
    return {name: int(number) for name, number, *_ in map(str.split, path.read_text(encoding="ascii").splitlines())}
