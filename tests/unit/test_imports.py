"""The ground floors stand without vLLM, the protocol without anything, and imports point one way."""

import ast
import functools
import subprocess
import sys
from pathlib import Path

import pytest

import kvledger

PACKAGE = Path(kvledger.__file__).parent
ROOT = Path(__file__).resolve().parents[2]
FORBIDDEN_IN_PROTOCOL = {"time", "threading", "torch", "vllm", "mooncake"}

BLOCK_AND_IMPORT = """
import importlib, sys

class Blocked:
    def find_spec(self, name, path=None, target=None):
        if name.split(".")[0] == "vllm":
            raise ImportError(f"{name} must not be imported here")

sys.meta_path.insert(0, Blocked())
for name in sys.argv[1:]:
    importlib.import_module(name)
assert "vllm" not in sys.modules
"""


@pytest.mark.parametrize("module", ["protocol", "worker", "mooncake", "settings", "keys"])
def test_imports_where_vllm_is_not(module: str) -> None:
    """Only `build.py` reads vLLM's configuration."""
    files = sorted(path for path in (PACKAGE / module).rglob("*.py") if path.stem not in ("__init__", "build"))
    names = [f"kvledger.{module}"] + [
        ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts) for path in files
    ]
    run = subprocess.run([sys.executable, "-c", BLOCK_AND_IMPORT, *names], check=False, capture_output=True, text=True)
    assert run.returncode == 0, run.stderr


def imported_names(tree: ast.AST) -> set[str]:
    names: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            names.add(node.module or "")
    return names


@pytest.mark.parametrize("path", sorted((PACKAGE / "protocol").glob("*.py")), ids=lambda path: path.name)
def test_protocol_knows_no_clock_thread_tensor_engine_or_store(path: Path) -> None:
    names = imported_names(ast.parse(path.read_text(encoding="utf-8")))
    assert not {name for name in names if name.split(".")[0] in FORBIDDEN_IN_PROTOCOL}
    above = {name for name in names if name.startswith("kvledger")} - {"kvledger.errors"}
    assert all(name.startswith("kvledger.protocol") for name in above), "a floor stands only on what is below it"


@functools.cache
def modules() -> dict[str, set[str]]:
    """Every module of ours, with those of ours that it imports at its top."""
    files = {}
    for base in (PACKAGE.parent, ROOT / "conformance", ROOT):
        for path in base.rglob("*.py"):
            parts = path.relative_to(base).with_suffix("").parts
            if parts[0] in HOUSES[base == ROOT] and (base != ROOT or parts[1] != "kvledger_conformance"):
                files[".".join(parts).removesuffix(".__init__")] = path
    found: dict[str, set[str]] = {}
    for name, path in files.items():
        found[name] = set()
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.ImportFrom) and node.module:
                wanted = [f"{node.module}.{alias.name}" for alias in node.names]
                found[name] |= {w if w in files else node.module for w in wanted if node.module in files or w in files}
    return found


HOUSES = {False: ("kvledger", "kvledger_conformance"), True: ("conformance", "demo", "bench", "harness")}


def cycles(graph: dict[str, set[str]]) -> set[str]:
    """Modules that are left when those that import nothing that is left are taken away, again and again."""
    left = dict(graph)
    while free := [m for m, uses in left.items() if not uses & left.keys()]:
        for module in free:
            del left[module]
    return set(left)


def test_no_module_imports_itself_by_way_of_others() -> None:
    graph = {m: {u for u in uses if not m.startswith(f"{u}.")} for m, uses in modules().items()}  # not its own package
    assert len(graph) > 100
    assert cycles(graph) == set()
    assert cycles({"a": {"b"}, "b": {"a"}, "c": {"a"}, "d": set()}) == {"a", "b", "c"}


def every_import(files: dict[str, str]) -> dict[str, set[str]]:
    """For the source of each module, the modules that it imports: at its top, in a function, or only for types."""
    graph: dict[str, set[str]] = {name: set() for name in files}
    for name, source in files.items():
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                graph[name] |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                wanted = (f"{node.module}.{alias.name}" for alias in node.names)
                graph[name] |= {module if module in files else str(node.module) for module in wanted}
    return graph


def test_no_late_import_closes_a_cycle_in_the_package() -> None:
    files = {}
    for path in PACKAGE.rglob("*.py"):
        name = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
        files[name.removesuffix(".__init__")] = path.read_text(encoding="utf-8")
    graph = every_import(files)
    assert "kvledger.protocol.ledger" in graph["kvledger.protocol"]
    assert cycles(graph) == set()


@pytest.mark.parametrize(
    "late", ["def f(): import p.a", "def f(): from p import a", "if TYPE_CHECKING: from p.a import A"]
)
def test_the_check_sees_a_cycle_through_a_late_import(late: str) -> None:
    assert cycles(every_import({"p": "", "p.a": "from p.b import B", "p.b": late})) == {"p.a", "p.b"}


@pytest.mark.parametrize(
    ("house", "never"),
    [
        ("kvledger.scheduler", "kvledger.worker"),
        ("kvledger.worker", "kvledger.scheduler"),
        ("kvledger", "kvledger_conformance"),
        ("kvledger", "demo"),
        ("kvledger_conformance", "conformance"),
        ("kvledger_conformance.engine", "kvledger_conformance.store.standin"),
        ("conformance.tla", "conformance.refinement"),
        ("demo", "conformance"),
        ("bench", "demo"),
        ("conformance", "demo"),
        ("harness", "demo"),
        ("harness", "bench"),
        ("harness", "conformance"),
        ("kvledger", "harness"),
    ],
)
def test_arrows_point_one_way(house: str, never: str) -> None:
    graph = modules()
    wrong = [
        f"{m} -> {u}"
        for m, uses in graph.items()
        if f"{m}.".startswith(f"{house}.")
        for u in uses
        if f"{u}.".startswith(f"{never}.")
    ]
    assert wrong == []


def test_the_check_sees_a_forbidden_import() -> None:
    """The negative control."""
    assert imported_names(ast.parse("def f():\n    from time import monotonic")) & FORBIDDEN_IN_PROTOCOL
    run = subprocess.run([sys.executable, "-c", BLOCK_AND_IMPORT, "vllm"], check=False, capture_output=True, text=True)
    assert run.returncode != 0
    assert "must not be imported here" in run.stderr


def test_no_two_folders_import_each_other() -> None:
    """At every depth: the files and subfolders of a folder have an order. Imports in functions and for types count, too."""
    graph: dict[str, set[str]] = {}
    for path in PACKAGE.rglob("*.py"):
        own = path.relative_to(PACKAGE.parent).with_suffix("").parts
        for used in (tuple(name.split(".")) for name in imported_names(ast.parse(path.read_text(encoding="utf-8")))):
            depth = next((n + 1 for n, (one, other) in enumerate(zip(own, used, strict=False)) if one != other), 0)
            if depth > 1:
                graph.setdefault(".".join(own[:depth]), set()).add(".".join(used[:depth]))
    assert "kvledger.mooncake" in graph["kvledger.local_store"]
    assert "kvledger.worker.memory" in graph["kvledger.worker.transfer"]
    assert {node for node in cycles(graph) if PACKAGE.parent.joinpath(*node.split(".")).is_dir()} == set()


def test_the_files_and_folders_of_the_scheduler_side_have_an_order() -> None:
    """Imports in functions, for types, and of a whole module count, too."""
    graph: dict[str, set[str]] = {}
    for path in (PACKAGE / "scheduler").rglob("*.py"):
        own = path.relative_to(PACKAGE.parent).with_suffix("").parts
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            for alias in node.names if isinstance(node, ast.ImportFrom) else ():
                used = (*node.module.split("."), alias.name)
                depth = 4 if used[:3] == own[:3] else 3
                graph.setdefault(".".join(own[:depth]), set()).add(".".join(used[:depth]))
    assert "kvledger.scheduler.receipts" in graph["kvledger.scheduler.upkeep"]
    assert cycles(graph) == set()


def test_only_the_operators_tools_import_the_operators_tools() -> None:
    """So an engine loads none of them. Imports in functions and for types count, too."""
    tools = ("kvledger.cli.", "kvledger.analysis.")
    importers = set()
    for path in PACKAGE.rglob("*.py"):
        if any(f"{name}.".startswith(tools) for name in imported_names(ast.parse(path.read_text(encoding="utf-8")))):
            importers.add(path.relative_to(PACKAGE).parts[0])
    assert importers == {"cli", "analysis", "__main__.py"}


def test_the_runtime_knows_nothing_of_the_rest() -> None:
    used = {name for module, uses in modules().items() if module.startswith("kvledger.runtime") for name in uses}
    assert {name.split(".")[1] for name in used} == {"runtime", "errors", "protocol"}
