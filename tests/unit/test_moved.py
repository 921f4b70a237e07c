"""Every module and top-level name of an earlier release can be imported. `promises-*.json` lists them under "names"."""

import ast
import importlib
import json
import subprocess
import sys
from pathlib import Path

import pytest

import kvledger
from kvledger import _moved
from kvledger.errors import KvledgerError

pytestmark = pytest.mark.filterwarnings("ignore:kvledger.* is internal:DeprecationWarning")
PACKAGE = Path(kvledger.__file__).parent


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], check=False, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize("file", sorted(Path(__file__).parent.glob("promises-*.json")), ids=lambda file: file.stem)
def test_each_name_of_a_release_can_be_imported(file):
    """If this fails, add a line to `MOVED` in `_moved.py`."""
    gone = []
    for module, names in json.loads(file.read_bytes())["names"].items():
        try:
            gone += [f"{module}:{name}" for name in names.split() if not hasattr(importlib.import_module(module), name)]
            importlib.import_module(module)
        except ModuleNotFoundError:
            gone.append(f"{module}:{names}")
    assert gone == []


def test_each_line_of_the_table_leads_somewhere():
    for old in _moved.MOVED:
        module, _, names = old.partition(":")
        imported = importlib.import_module(f"kvledger.{module}")
        for name in names.split():
            assert name not in vars(imported), f"{old}: the module has this name, so the line has no effect"
            getattr(imported, name)
        assert names or not (PACKAGE / f"{module.replace('.', '/')}.py").exists(), f"{old} hides a file"


def test_the_old_and_the_new_name_give_the_same_object():
    from kvledger.worker.lanes import Lane

    from kvledger import background
    from kvledger.worker import lanes

    assert lanes is background
    assert background.__spec__.name == "kvledger.runtime.background"
    assert Lane is background.WorkerThread
    assert not hasattr(background, "Unknown")


def test_a_removed_name_raises_when_it_is_called():
    from kvledger.assembly import make_breaker

    with pytest.raises(KvledgerError, match=r"make_breaker was internal and has been removed.*docs/api\.md"):
        make_breaker(None)


@pytest.mark.parametrize("line", ["import kvledger.mooncake.ports", "from kvledger.keys import FORMAT"])
def test_the_warning_points_at_the_old_program(line):
    run = python("-c", line)
    assert run.returncode == 0
    assert run.stderr.startswith("<string>:1: DeprecationWarning: kvledger.")


def test_a_moved_module_still_runs_as_a_program():
    assert python("-m", "kvledger.mooncake.daemon", "--help").stdout.startswith("usage:")


def test_kvledger_itself_uses_no_old_name():
    old = {f"kvledger.{module}" for module in _moved.MOVED if ":" not in module}
    for line in _moved.MOVED:
        module, _, names = line.partition(":")
        old |= {f"kvledger.{module}.{name}" for name in names.split()}
    for path in PACKAGE.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom):
                assert not old & {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}, path


def test_a_recorder_is_still_made_from_settings_and_a_plan_alone(tmp_path):
    from kvledger.scheduler.build import make_recorder
    from kvledger.settings.config import Settings
    from tests.support.plans import make_plan

    recorder = make_recorder(Settings(trace_dir=str(tmp_path)), make_plan())
    recorder.close()
    assert len(list(tmp_path.iterdir())) == 1
