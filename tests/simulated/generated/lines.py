"""Measures which lines of vLLM's scheduler the stories execute. A line is a statement in a function, without constructors.

Each line sets a byte in shared memory. That costs far less than a trace function, and survives the kill of a fork.
"""

import ast
import contextlib
import functools
import importlib
import importlib.util
import inspect
import mmap
from collections.abc import Iterator
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple

FILES = (
    "sched/scheduler.py",
    "sched/async_scheduler.py",
    "kv_cache_manager.py",
    "kv_cache_coordinator.py",
    "single_type_kv_cache_manager.py",
    "block_pool.py",
)
CONSTRUCTORS = ("__init__", "__post_init__")
MOST_LINES = 1 << 15
_EXECUTED = mmap.mmap(-1, MOST_LINES)


class Line(NamedTuple):
    file: str
    number: int
    function: str
    text: str
    conditions: tuple[str, ...]
    """What the `if` statements around the line demand."""

    @property
    def place(self) -> str:
        return f"{self.file}:{self.number}"


def _path(file: str) -> Path:
    return Path(importlib.util.find_spec("vllm").origin).parent / "v1" / "core" / file


def _demands(node: ast.AST, part: str) -> list[str]:
    if not isinstance(node, ast.If):
        return []
    if part == "orelse":
        return [ast.unparse(ast.UnaryOp(ast.Not(), node.test))]
    is_conjunction = isinstance(node.test, ast.BoolOp) and isinstance(node.test.op, ast.And)
    return [ast.unparse(demand) for demand in (node.test.values if is_conjunction else [node.test])]


class Source:
    """A file in which each line notes that it runs. The lines are appended to `lines`."""

    def __init__(self, file: str, text: str, lines: list[Line]) -> None:
        self.tree = ast.parse(text)
        self._file, self._texts, self._lines = file, text.splitlines(), lines
        self._find_functions(self.tree, "")

    def _find_functions(self, scope: Any, prefix: str) -> None:
        for node in scope.body:
            if isinstance(node, ast.ClassDef):
                self._find_functions(node, f"{prefix}{node.name}.")
            elif isinstance(node, ast.FunctionDef) and node.name not in CONSTRUCTORS:
                self._add_notes(node, prefix + node.name, ())

    def _add_notes(self, node: Any, function: str, conditions: tuple[str, ...]) -> None:
        for clause in getattr(node, "handlers", []) + getattr(node, "cases", []):
            self._add_notes(clause, function, conditions)
        for part in ("body", "orelse", "finalbody"):
            if statements := getattr(node, part, []):
                inner = (*conditions, *_demands(node, part))
                statements[:] = [new for old in statements for new in self._with_note(old, function, inner)]

    def _with_note(self, statement: ast.stmt, function: str, conditions: tuple[str, ...]) -> list[ast.stmt]:
        is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
        if is_docstring:
            return [statement]
        (note,) = ast.parse(f"_EXECUTED[{len(self._lines)}] = 1").body
        text = self._text_of(statement)
        self._lines.append(Line(self._file, statement.lineno, function, text, conditions))
        self._add_notes(statement, function, conditions)
        return [ast.increment_lineno(note, statement.lineno - 1), statement]

    def _text_of(self, statement: Any) -> str:
        """Without comments, and without the statements within it."""
        last = statement.body[0].lineno - 1 if hasattr(statement, "body") else statement.end_lineno
        rows = [row.strip() for row in self._texts[statement.lineno - 1 : last]]
        return " ".join(row for row in rows if row and not row.startswith("#"))


@functools.cache
def _parsed() -> tuple[dict[str, Source], list[Line]]:
    lines: list[Line] = []
    sources = {file: Source(file, _path(file).read_text(encoding="utf-8"), lines) for file in FILES}
    return sources, lines


def all_lines() -> list[Line]:
    """The lines of the installed release."""
    return _parsed()[1]


def measure() -> None:
    """Changes vLLM's functions for good, in this process and its later forks."""
    for file, source in _parsed()[0].items():
        module = importlib.import_module(f"vllm.v1.core.{file.removesuffix('.py').replace('/', '.')}")
        module._EXECUTED = _EXECUTED
        _replace_code(module, compile(source.tree, module.__file__, "exec"))


def _replace_code(scope: Any, compiled: CodeType) -> None:
    for code in compiled.co_consts:
        if not isinstance(code, CodeType):
            continue
        found = vars(scope).get(code.co_name)
        if isinstance(found, type):
            _replace_code(found, code)
            continue
        for wrapped in (found, *(getattr(found, name, None) for name in ("fget", "fset", "func"))):
            function = inspect.unwrap(wrapped)
            if inspect.isfunction(function) and function.__code__.co_firstlineno == code.co_firstlineno:
                function.__code__ = code


@contextlib.contextmanager
def unmeasured() -> Iterator[None]:
    """For an engine without kvledger, whose lines test nothing."""
    before = _EXECUTED[:]
    try:
        yield
    finally:
        _EXECUTED[:] = before


def take_executed() -> list[str]:
    """The places of the lines that ran since the last call."""
    places = [line.place for index, line in enumerate(all_lines()) if _EXECUTED[index]]
    _EXECUTED[:] = bytes(MOST_LINES)
    return places
