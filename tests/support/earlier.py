"""The last release: what its manual promises, and how to run its code.

`tests/unit/promises.json` is the list. The README of the tests says how to renew it after a release.
"""

import enum
import inspect
import json
import subprocess
import sys
from pathlib import Path

from bench import commits
from scripts.selection import PREVIOUS
from tests.support.programs import missing

PROMISED = json.loads((Path(__file__).parents[1] / "unit" / "promises.json").read_bytes())
P = inspect.Parameter


def unpack_last_release(folder):
    if not commits.exists(PREVIOUS):
        missing(f"this checkout does not have commit {PREVIOUS}")
    commits.unpack(PREVIOUS, folder)


def run_in_last_release(folder, program, *arguments):
    """Run a program's text with the code and the test helpers of that release, which are put into the folder."""
    unpack_last_release(folder)
    command = [sys.executable, "-c", program, *arguments]
    subprocess.run(command, cwd=folder, env=commits.variables(folder), check=True, timeout=600)


def json_types(value, path=""):
    """The type of each field, as a set of words such as ".namespaces[].bytes:int"."""
    found = {f"{path}:{type(value).__name__}"}
    if isinstance(value, dict):
        return found.union(*(json_types(one, f"{path}.{name}") for name, one in value.items()))
    if isinstance(value, list):
        return found.union(*(json_types(one, f"{path}[]") for one in value))
    return found


def changed_fields(case, value):
    """The fields that are gone, or have a new type, since the last release has printed this case. A null may get a value."""
    today = _by_field(json_types(value))
    return {
        field
        for field, types in _by_field(PROMISED["json"][case].split()).items()
        if field not in today or not (today[field] <= types or types == {"NoneType"})
    }


def _by_field(words):
    types = {}
    for word in words:
        field, _, kind = word.rpartition(":")
        types.setdefault(field, set()).add(kind)
    return types


def parameters(value):
    """Such as "self, a, b=, *, c": "=" marks a default. None for a value that is not called."""
    if isinstance(value, enum.EnumMeta) or not callable(value):
        return None
    try:
        found = inspect.signature(value).parameters.values()
    except ValueError:  # an exception without a constructor of its own
        return None
    words = []
    for one in found:
        if one.kind is P.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        stars = {P.VAR_POSITIONAL: "*", P.VAR_KEYWORD: "**"}.get(one.kind, "")
        words.append(stars + one.name + ("" if one.default is P.empty else "="))
    return ", ".join(words)


def accepts(today, earlier):
    """Whether every call that fitted the earlier parameters fits today's."""
    if earlier is None or today is None:
        return earlier is None
    old, new = ([word for word in text.split(", ") if word] for text in (earlier, today))

    def positional(words):
        return [word.rstrip("=") for word in words[: next((i for i, w in enumerate(words) if "*" in w), len(words))]]

    return (
        positional(new)[: len(positional(old))] == positional(old)
        and {word.rstrip("=") for word in old} - {"*"} <= {word.rstrip("=") for word in new}
        and {word for word in new if "=" not in word and "*" not in word} <= set(old)
    )
