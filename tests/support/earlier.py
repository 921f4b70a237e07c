"""The earlier releases, and how the parameters of an interface are written down and compared.

For a new release, put the output of `python -m tests.support.earlier` into its `promises-COMMIT.json` as "calls".
"""

import enum
import importlib
import inspect
import json
import subprocess
from pathlib import Path

from tests.support.programs import missing

RELEASES = ("b7d0c5a", "3b29f12", "1a1d6a3", "a9fd6cd")
PUBLIC_MODULES = (
    "kvledger",
    "kvledger.assembly",
    "kvledger.connector",
    "kvledger.errors",
    "kvledger.mooncake.client",
    "kvledger.plugin",
    "kvledger.protocol",
    "kvledger.scheduler.side",
    "kvledger.worker.fence",
    "kvledger_conformance.testing",
)
P = inspect.Parameter


def unpack(commit, folder):
    """Put the files of that commit into the folder."""
    archive = subprocess.run(
        ["git", "archive", commit], cwd=Path(__file__).parents[2], capture_output=True, check=False
    )
    if archive.returncode:
        missing(f"this checkout does not have commit {commit}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)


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


def members(value):
    """The parameters of the value itself (""), and of each public attribute that kvledger gives to a class."""
    found = {"": parameters(value)}
    for base in inspect.getmro(value) if inspect.isclass(value) else ():
        if base.__module__.startswith("kvledger"):
            fields = getattr(base, "__dataclass_fields__", {})
            for name in sorted({*vars(base), *fields}):
                if name == "__call__" or not name.startswith("_"):
                    found[name] = None if name in fields else parameters(getattr(value, name))
    return found


def interface():
    """All that `__all__` lists today."""
    modules = map(importlib.import_module, PUBLIC_MODULES)
    return {f"{m.__name__}:{name}": members(getattr(m, name)) for m in modules for name in m.__all__}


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


if __name__ == "__main__":
    print(json.dumps(interface()))
