"""Puts a mistake into one function of kvledger, in the running process."""

import ast
import contextlib
import functools
import importlib
import inspect
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import CodeType
from typing import Any

_parsed = functools.cache(ast.parse)


@dataclass(frozen=True)
class Edit:
    """`function` is `module:name` below kvledger. `old` occurs once in that function's source, and becomes `new`."""

    function: str
    old: str
    new: str

    def compiled(self) -> CodeType:
        """The wrong function's code. Raises LookupError if the edit no longer fits the source."""
        module, _, name = self.function.partition(":")
        package = Path(inspect.getfile(importlib.import_module("kvledger"))).parent
        file = package / f"{module.replace('.', '/')}.py"
        source = file.read_text(encoding="utf-8")
        definition = self._definition(_parsed(source), name)
        lines = source.splitlines(keepends=True)
        place = slice(definition.lineno - 1, definition.end_lineno)
        right = "".join(lines[place])
        if (count := right.count(self.old)) != 1:
            raise LookupError(f"{self.function} has {self.old!r} {count} times instead of once; update the twin")
        lines[place] = [right.replace(self.old, self.new)]
        # The code keeps its file, because the seeded schedules trace lines by their file.
        code = compile("".join(lines), str(file), "exec")
        for part in name.split("."):
            code = next(inner for inner in code.co_consts if isinstance(inner, CodeType) and inner.co_name == part)
        return code

    def _definition(self, node: Any, name: str) -> Any:
        for part in name.split("."):
            node = next((child for child in node.body if getattr(child, "name", None) == part), None)
            if node is None:
                raise LookupError(f"{self.function} does not exist; update the twin")
        return node

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """The function itself changes, because other modules may have imported it by name."""
        module, _, name = self.function.partition(":")
        found = functools.reduce(inspect.getattr_static, name.split("."), importlib.import_module(f"kvledger.{module}"))
        if isinstance(found, property):
            found = found.fget
        elif isinstance(found, functools.cached_property):
            found = found.func
        function = inspect.unwrap(found)
        right = function.__code__
        function.__code__ = self.compiled()
        try:
            yield
        finally:
            function.__code__ = right


def edits_of(twin: Mapping[str, Any]) -> list[Edit]:
    """The edits of a table's entry. `also` has one further edit, or a list of edits."""
    also = twin.get("also", [])
    further = also if isinstance(also, list) else [also]
    return [Edit(edit["function"], edit["old"], edit["new"]) for edit in (twin, *further)]


@contextlib.contextmanager
def put_in(twin: Mapping[str, Any]) -> Iterator[None]:
    """kvledger has the entry's mistake inside the block."""
    with contextlib.ExitStack() as stack:
        for edit in edits_of(twin):
            stack.enter_context(edit.applied())
        yield
