"""Tells which share of vLLM's lines a run has executed, and which lines are new in the installed release.

`known_lines.txt` has a short digest of each line of the release that was last reviewed, and so holds none of vLLM's code.

`left_out.toml` names the functions and branches that do not count, each with its reason. It also lists each field of vLLM's
scheduler and cache configuration that is not drawn, and a test fails for any other field.

The reference's requests do not count. Thirty minutes shall reach 95 % of the lines that count.
"""

import itertools
import tomllib
import zlib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path

from tests.simulated.generated.lines import Line, all_lines

LEFT_OUT = tomllib.loads(Path(__file__).with_name("left_out.toml").read_text(encoding="utf-8"))
FUNCTIONS = [pattern for entry in LEFT_OUT["lines"] for pattern in entry.get("functions", ())]
BRANCHES = {condition for entry in LEFT_OUT["lines"] for condition in entry.get("branches", ())}
KNOWN_LINES = Path(__file__).with_name("known_lines.txt")


def counts(line: Line) -> bool:
    return BRANCHES.isdisjoint(line.conditions) and not any(fnmatchcase(line.function, name) for name in FUNCTIONS)


def report(executed: Collection[str], *, with_missed: bool) -> Iterator[str]:
    """`executed` has the places of lines."""
    counted = list(filter(counts, all_lines()))
    if with_missed:
        yield "lines that count and did not run:"
        yield from _listed((line for line in counted if line.place not in executed), executed)
    if new := new_lines(all_lines(), KNOWN_LINES.read_text(encoding="utf-8")):
        yield "lines that are new in this release of vLLM; review them, and then run ./dev generate --accept-lines:"
        yield from _listed(new, executed)
    yield f"vLLM's lines that count: {_share(counted, executed)}; all lines: {_share(all_lines(), executed)}"


def _share(lines: list[Line], executed: Collection[str]) -> str:
    ran = sum(line.place in executed for line in lines)
    return f"{ran:,} of {len(lines):,} ran ({100 * ran / len(lines):.1f} %)"


def _listed(lines: Iterable[Line], executed: Collection[str]) -> Iterator[str]:
    for (file, function), members in itertools.groupby(lines, lambda line: (line.file, line.function)):
        yield f"  {file}, {function}"
        for line in members:
            yield f"    {line.number:5} {'ran    ' if line.place in executed else 'not run'} {line.text:.100}"


def _digest(line: Line) -> str:
    return f"{zlib.crc32(line.text.encode()) & 0xFFFF:04x}"


def as_known(lines: list[Line]) -> str:
    """The content of `known_lines.txt`."""
    digests = defaultdict(list)
    for line in lines:
        digests[line.function].append(_digest(line))
    return "".join(f"{function} {' '.join(members)}\n" for function, members in digests.items())


def new_lines(lines: list[Line], known: str) -> list[Line]:
    """A line that has only moved within its function is not new."""
    rows = map(str.split, known.splitlines())
    unmatched = Counter((function, digest) for function, *digests in rows for digest in digests)
    new = []
    for line in lines:
        key = line.function, _digest(line)
        unmatched[key] -= 1
        if unmatched[key] < 0:
            new.append(line)
    return new
