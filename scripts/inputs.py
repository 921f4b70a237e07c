"""The files on which a check depends, by one rule.

A Python file depends on each module of this project that it imports or names in a string, and on each path that it builds
with `/`. If the file uses `__file__`, it depends on the data files beside it. The same goes for each of those modules.
A test also depends on its folder's `conftest.py`.
"""

import ast
import functools
import itertools
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from scripts.passed import ROOT, files_of

PRODUCT = "impl/"
PACKAGES = {
    "kvledger": (PRODUCT, "pyproject.toml"),
    "kvledger_conformance": (PRODUCT, "pyproject.toml", "conformance/kvledger_conformance/", "conformance/examples/"),
}
"""These count as a whole, because vLLM and the commands load their modules by name."""
VERSIONS = (
    "constraints.txt",
    "scripts/programs.sh",
    "scripts/mooncake_release.py",
    "conformance/kvledger_conformance/suite/overlay.py",
    "conformance/kvledger_conformance/nogpu/",
)
"""These decide on which packages, programs and builds of vLLM and Mooncake every check runs."""
SELECTION = ("scripts/inputs.py", "scripts/passed.py", "scripts/selection.py", "tests/conftest.py")
"""These decide when a check runs, and not whether it passes."""
_MODULE = re.compile(r"\b(?:tests|harness|demo|bench|scripts|conformance)(?:\.\w+)+")
_PATH = re.compile(r"(?:spec|deploy|dev|Dockerfile|README\.md)(?:/.*)?|(?:docs|scripts|conformance|bench)/.+")


def of(parts: Iterable[str], root: Path = ROOT) -> list[str]:
    """These files and folders, and all on which their Python files depend."""
    found = set(parts)
    todo = [file for part in found for file in files_of(root / part) if file.suffix == ".py"]
    while todo:
        new = _used_by(todo.pop(), root) - found
        found |= new
        todo += [root / name for name in new if name.endswith(".py")]
    return sorted(found.union(VERSIONS))


@functools.cache
def _used_by(file: Path, root: Path) -> frozenset[str]:
    if not file.exists():
        return frozenset()
    nodes = list(ast.walk(ast.parse(file.read_bytes())))
    used = [root / path for path in _paths(nodes) if _PATH.fullmatch(path)]
    for module in _modules(nodes):
        used += _files_of_module(module, root)
    if any(isinstance(node, ast.Name) and node.id == "__file__" for node in nodes):
        used += filter(_is_data, file.parent.iterdir())
    if file.name.startswith("test_"):
        used += [root / folder / "conftest.py" for folder in file.relative_to(root).parents]
    names = {path.relative_to(root).as_posix() + ("/" if path.is_dir() else "") for path in used if path.exists()}
    return frozenset(names.difference(SELECTION))


def _text(node: ast.AST) -> str:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def _modules(nodes: list[ast.AST]) -> Iterator[str]:
    """Dotted names that may be modules: of imports, of strings, and of the arguments of `python -m`."""
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif node not in docstrings:
            yield from _MODULE.findall(_text(node))
        for flag, name in itertools.pairwise(map(_text, ast.iter_child_nodes(node))):
            if flag == "-m" and name:
                yield f"{name}.__main__"


def _files_of_module(module: str, root: Path) -> Iterator[Path]:
    names = module.split(".")
    yield from (root / part for part in PACKAGES.get(names[0], ()))
    for length in range(1, len(names) + 1):
        path = root.joinpath(*names[:length])
        yield path / "__init__.py"
        yield path.with_suffix(".py")


def _paths(nodes: list[ast.AST]) -> Iterator[str]:
    """`docs/api.md` for `anything / "docs" / "api.md"`."""
    divisions = [node for node in nodes if isinstance(node, ast.BinOp) and _text(node.right)]
    inner = {division.left for division in divisions}
    for division in divisions:
        if division in inner:
            continue
        names: list[str] = []
        node: ast.expr = division
        while isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div) and _text(node.right):
            names.insert(0, _text(node.right))
            node = node.left
        yield "/".join(names)


@functools.cache
def _is_data(path: Path) -> bool:
    """A file that is neither code nor prose, or a folder with only such files."""
    if path.name.startswith((".", "__")) or path.suffix in (".md", ".sh"):
        return False
    files = list(files_of(path))
    return bool(files) and all(file.suffix != ".py" for file in files)
