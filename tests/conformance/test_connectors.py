"""The shipped targets: each brings a hit, each of its broken properties has an explanation, and no connector is forgotten.

The nightly tests run each target on the newest vLLM that it supports, with the packages that it needs.
"""

import ast
import importlib.util
import json
import os
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvledger_conformance import connectors
from kvledger_conformance.connectors import NOT_TESTED, SHIPPED, needs
from kvledger_conformance.engine.compat import RELEASE
from kvledger_conformance.suite import targets, verdicts
from kvledger_conformance.usage import UsageError
from tests.conformance.environments import LMCACHE_IMPORTS, python_with, variables_with

ROOT = Path(__file__).resolve().parents[2]
NAMES = sorted(SHIPPED.keys() - {"naive", "files"})  # these are the suite's own examples
PAIRS = ("kvledger-nixl", "mooncake-pair", "mooncake-pull", "nixl", "nixl-push")
"""`test_pairs.py` has what these break."""
BROKEN: dict[str, dict[str, str]] = {
    "example": {
        "computes-on-right-bytes": "all ranks write the same file",
        "engine-alive": "T33, T34, T35",
        "load-errors-complete": "T33",
        "store-is-used": "T34",
        "stored-bytes-right": "T33",
    },
    "hf3fs": {
        "blocks-held-during-dma": "T18; on 0.32 also that a preemption does not wait for the copy of a save",
        "bounded-pins": "T26",
        "engine-alive": "T18",
        "load-errors-complete": "T17, T19",
        "store-is-used": "T25",
    },
    "lmcache": {"stored-bytes-right": "T29"},
    "lmcache-mp": {
        "blocks-held-during-dma": "T31",
        "bounded-pins": "T32",
        "engine-alive": "T31",
        "one-completion-per-load": "T31",
    },
    "lmcache-v1": {"stored-bytes-right": "T29"},
    "multi": {},
    "offloading-tiers": {"nothing-stale-after-reset": "T28"},
    "simple-cpu": {},
    "umbp": {"engine-alive": "T27"},
}
"""For each target: the properties that it breaks, and why. The ids are those of conformance/upstream/README.md."""
LMCACHE = {"lmcache": "0.5.7.post1", "lmcache-mp": "0.5.7.post1", "lmcache-v1": "0.5.6"}
"""No release of LMCache runs on vLLM 0.36 yet (T30)."""
SCRIPTS = [
    ("example", "example_connector.py long", 3),
    ("example", "example_connector.py lost", 3),
    ("hf3fs", "silent_store.py hf3fs", 1),
    ("lmcache", "lmcache_in_process.py", 1),
    ("lmcache-mp", "lmcache_mp.py abort", 2),
    ("lmcache-mp", "lmcache_mp.py fail", 1),
    ("lmcache-mp", "silent_store.py lmcache-mp", 1),
    ("offloading-tiers", "offloading_tiers.py", 1),
    ("umbp", "silent_store.py umbp", 2),
]
"""The target of each script in conformance/upstream, its command, and how many bugs it sees."""


def run_for(name, *arguments, folder):
    """A Python with all that a target needs."""
    python = python_with("0.32.0" if name in LMCACHE else "0.36.0")
    packages = (f"lmcache=={LMCACHE[name]}", *LMCACHE_IMPORTS) if name in LMCACHE else ()
    options = {"cwd": folder, "env": variables_with(packages), "timeout": 800}
    return subprocess.run([python, *arguments], stdout=subprocess.PIPE, text=True, check=False, **options)


def shipped(name: str) -> targets.Target:
    if name in ("lmcache", "lmcache-v1") and RELEASE >= (0, 36):
        pytest.skip("LMCache 0.5.7 and older end this release's engine (T30)")
    if name == "mooncake-pull" and RELEASE < (0, 36):
        pytest.skip("vLLM has this connector from 0.36 on")
    try:
        found: targets.Target = pkgutil.resolve_name(SHIPPED[name])
    except UsageError as error:
        pytest.skip(str(error))
    return found


@pytest.mark.vllm_interface
@pytest.mark.parametrize("name", NAMES)
def test_the_control_holds(name):
    control = verdicts.control(shipped(name))
    assert control.verdict.holds, control.verdict
    assert control.target.intercepts == (
        name not in ("simple-cpu", "multi", *PAIRS)
    )  # these have no store of their own


@pytest.mark.deep
@pytest.mark.parametrize("name", BROKEN)
def test_only_the_explained_properties_are_broken(name, tmp_path):
    if name == "lmcache-v1" and sys.version_info >= (3, 14):
        pytest.skip("LMCache 0.5.6 needs an older Python, so the nightly set runs this on Python 3.12")
    options = ["--machines", "none", "--no-shrink", "--reuse-ids", "never", "--json", "result.json", "--log", "log"]
    said = run_for(name, "-m", "kvledger_conformance", "--target", name, *options, folder=tmp_path).stdout
    result = json.loads((tmp_path / "result.json").read_text())
    assert (result["control"], result["errors"]) == ("holds", [])
    assert {found["property"] for found in result["violations"]} == BROKEN[name].keys(), said
    assert len(result["scenarios"]) >= 60


def test_each_explanation_is_on_the_page_of_found_bugs():
    assert sorted([*BROKEN, *PAIRS]) == NAMES
    ids = {one for broken in BROKEN.values() for why in broken.values() for one in re.findall(r"T\d+", why)}
    assert ids <= set(re.findall(r"^\| (T\d+) ", (ROOT / "conformance/upstream/README.md").read_text(), re.MULTILINE))


@pytest.mark.deep
@pytest.mark.parametrize(("name", "command", "bugs"), SCRIPTS)
def test_a_real_engine_shows_the_bugs(name, command, bugs):
    done = run_for(name, *command.split(), folder=ROOT / "conformance/upstream")
    assert (done.returncode, done.stdout.count(": seen: ")) == (0, bugs), done.stdout


def class_of(name: str) -> str:
    """The connector of a shipped target. It is read from the source, because the module may refuse this environment."""
    module, _, attribute = SHIPPED[name].partition(":")
    spec = importlib.util.find_spec(module)
    assert spec is not None
    body = ast.parse(Path(str(spec.origin)).read_text()).body
    (function,) = (node for node in body if isinstance(node, ast.FunctionDef) and node.name == attribute)
    (found,) = re.findall(r":(\w+)['\"]", ast.unparse(function.decorator_list[0]))
    return str(found)


@pytest.mark.vllm_interface
def test_each_connector_of_vllm_has_a_target_or_a_reason():
    from vllm.distributed.kv_transfer.kv_connector import factory

    source = Path(factory.__file__).read_text()  # plugins register their connectors, too
    registered = set(re.findall(r'^KVConnectorFactory\.register_connector\(\s*"(\w+)"', source, re.MULTILINE))
    tested = {*map(class_of, NAMES), *(target.class_name for target in targets.BUILT_IN.values())}
    assert "OffloadingConnector" in registered
    assert not registered - tested - NOT_TESTED.keys()
    assert not tested & NOT_TESTED.keys()


def test_the_list_of_targets_imports_neither_vllm_nor_torch():
    code = f"import sys, {connectors.__name__}; sys.exit(bool({{'vllm', 'torch'}} & sys.modules.keys()))"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT / "conformance", check=True)


def test_an_old_vllm_is_refused_with_the_remedy():
    needs.vllm(RELEASE[:2], "mine")
    with pytest.raises(UsageError, match=r"(?s)mine needs vLLM 9\.1\.0 or newer.*--vllm 9\.1\.0"):
        needs.vllm((9, 1), "mine")


@pytest.mark.parametrize(
    ("source", "remedy"),
    [
        ("import missing_package", "no module missing_package.*pip install --no-deps lmcache==0.5.6 "),
        ("from vllm import removed_name", "cannot import name 'removed_name'.*--vllm 0.32.0"),
    ],
)
def test_an_lmcache_that_does_not_import_is_refused_with_the_remedy(source, remedy, tmp_path, monkeypatch):
    (tmp_path / "part_of_lmcache.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("LMCACHE_TRACK_USAGE", "true")
    with pytest.raises(UsageError, match=f"(?s){remedy}"):
        needs.lmcache("part_of_lmcache", "0.5.6")
    assert os.environ["LMCACHE_TRACK_USAGE"] == "false"
