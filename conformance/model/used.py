"""The part of the modules on which a check's result depends. So a new mutant makes no other check due."""

import functools
import re
from collections import defaultdict
from collections.abc import Iterable

from conformance.model.manifest import Check
from conformance.tla import module
from conformance.tla.graph import reached

_DEFINED = re.compile(r"(\w+)(?:\([^)\n]*\))? *==")


@functools.cache
def _pieces(text: str) -> list[tuple[str, str]]:
    """A module's definitions, each with its name. Declarations, assumptions and all else have an empty name."""
    lines = [line for line in module.meaning(text).splitlines() if not line.startswith(("----", "====", "EXTENDS"))]
    pieces = re.split(r"\n(?=[A-Za-z])", "\n".join(lines))
    return [(head[1] if (head := _DEFINED.match(piece)) else "", piece) for piece in pieces]


def used_text(check: Check) -> list[str]:
    """The definitions that a check's configuration reaches by name, in whichever of its modules they stand."""
    by_name = defaultdict[str, list[str]](list)
    for name in module.built_on(check.module):
        for defined, piece in _pieces(module.text_of(name)):
            by_name[defined].append(piece)

    def named(texts: Iterable[str]) -> set[str]:
        return by_name.keys() & set(re.findall(r"\w+", " ".join(texts)))

    used = reached({"", *named([check.cfg_text()])}, lambda name: named(by_name[name]))
    return sorted(piece for name in used for piece in by_name[name] if piece)
