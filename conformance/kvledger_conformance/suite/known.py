"""Known failures: scenarios and properties that a connector is expected to break, so that only new findings fail a run."""

import difflib
from collections.abc import Collection
from pathlib import Path

from kvledger_conformance.properties import PROPERTIES
from kvledger_conformance.suite.scenarios import PAIR_SCENARIOS, SCENARIOS
from kvledger_conformance.usage import UsageError

MOST_BYTES = 1 << 20


def names() -> set[str]:
    """What a known failure may name: a scenario by its id or its name, or a property."""
    return {*PROPERTIES, *(name for one in (*SCENARIOS, *PAIR_SCENARIOS) for name in (one.id, one.name))}


def read(path: Path) -> frozenset[str]:
    """The names in a file, one on each line. A comment begins with #.

    Raises:
        UsageError: the file cannot be read, or a line names nothing.
    """
    valid, found = names(), set()
    for number, line in enumerate(_text(path).splitlines(), 1):
        name = line.partition("#")[0].strip()
        if name and name not in valid:
            raise UsageError(f"{path}:{number}: {name[:80]!r} is no scenario and no property", hint_for(name, valid))
        found.add(name)
    return frozenset(found - {""})


def hint_for(name: str, valid: Collection[str]) -> str:
    close = difflib.get_close_matches(name[:200], valid, n=1)
    guess = f"did you mean {close[0]}? " if close else ""
    return f"{guess}`kvledger-conformance scenarios` lists the scenarios, each with its id and its property"


def _text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(MOST_BYTES + 1)
    except OSError as error:
        raise UsageError(f"--known {path} cannot be read: {error.strerror}", "name a text file") from error
    if len(data) > MOST_BYTES:
        raise UsageError(f"--known {path} is larger than 1 MiB", "name a text file with one scenario on each line")
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise UsageError(f"--known {path} is not UTF-8 text ({error})", "save it as UTF-8") from error
