"""A TLA+ module as text: what it defines and declares, without comments and layout."""

import functools
import re
from collections.abc import Iterator

from conformance.tla import tlc

_HEAD = re.compile(r"^(?:([A-Za-z_]\w*)(?:\([^)\n]*\))? *==|(CONSTANT|VARIABLE)S?\b|-{4}|={4})", re.M)


def without_comments(text: str) -> str:
    """The text with blanks for its comments: every position stays what it is."""
    kept, depth = [], 0
    for piece in re.split(r"(\(\*|\*\)|\\\*(?:(?!\*\))[^\n])*)", text):
        depth += piece == "(*"
        kept.append(re.sub(r"[^\n]", " ", piece) if depth or piece.startswith("\\*") else piece)
        depth -= piece == "*)"
    return "".join(kept)


@functools.cache
def meaning(text: str) -> str:
    """A module without comments and empty lines. The columns stay, because TLA+ reads them."""
    lines = [line.rstrip() for line in without_comments(text).splitlines()]
    return "\n".join(line for line in lines if line)


def definitions(text: str) -> Iterator[tuple[str, int, str]]:
    """Name, position and text, comments blanked, of each definition at the left margin; declarations go by their keyword."""
    plain = without_comments(text)
    heads = [*_HEAD.finditer(plain)]
    for head, end in zip(heads, [*(h.start() for h in heads), len(plain)][1:], strict=True):
        if head[1] or head[2]:
            yield head[1] or head[2], head.start(), plain[head.start() : end]


def text_of(module: str) -> str:
    """Empty for a module of TLA+ itself."""
    try:
        return tlc.find(f"{module}.tla").read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def _imports(text: str) -> list[str]:
    """The extended modules come last, because their names hide those of an instance."""
    plain = without_comments(text)
    extended = " ".join(re.findall(r"\bEXTENDS\s+([\w, \n]+?)\n(?=\S|\n)", plain))
    return re.findall(r"\bINSTANCE (\w+)", plain) + re.findall(r"\w+", extended)


@functools.cache
def known(module: str) -> dict[str, str]:
    """Definitions and declarations of a module and of those it builds on, by name, without any white space."""
    text, found = text_of(module), dict[str, str]()
    for other in _imports(text):
        found |= known(other)
    for name, _, part in definitions(text):
        found[name if "==" in part.partition("\n")[0] else f"{part.split()[0]} of {module}"] = "".join(part.split())
    return found
