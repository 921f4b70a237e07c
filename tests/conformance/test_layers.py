"""The folders of the suite import each other in one direction only."""

import ast
import graphlib
from pathlib import Path

import kvledger_conformance

PACKAGE = Path(kvledger_conformance.__file__).parent


def imports() -> dict[tuple[str, ...], set[tuple[str, ...]]]:
    """What each file imports of the package, also in functions and for types."""
    files = {path.relative_to(PACKAGE).with_suffix("").parts: path for path in PACKAGE.rglob("*.py")}
    found: dict[tuple[str, ...], set[tuple[str, ...]]] = {name: set() for name in files}
    for name, path in files.items():
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith(PACKAGE.name):
                module = tuple(str(node.module).split(".")[1:])
                found[name] |= {module, *((*module, alias.name) for alias in node.names)} & files.keys()
    return found


def test_no_files_and_no_folders_import_each_other():
    files = imports()
    folders: dict[str, set[str]] = {}
    for name, used in files.items():
        folders.setdefault(name[0], set()).update({other[0] for other in used} - {name[0]})
    assert folders["suite"] >= {"engine", "store"}
    graphlib.TopologicalSorter(files).prepare()
    graphlib.TopologicalSorter(folders).prepare()
