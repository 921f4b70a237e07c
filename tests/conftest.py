"""What all tests share: markers that follow from names, which tests run, and pytest's counts as JSON."""

from __future__ import annotations

import contextlib
import json
import re
from collections import Counter
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import pytest

from scripts.selection import SEED_VARIABLE, changed_files, is_concerned, seed

ROOT = Path(__file__).resolve().parent.parent
MARKED_FOLDERS = ("e2e", "integration", "gpu")
LONGEST = ("published", "demo", "tours", "outages", "upstream", "prove", "wrong", "check", "bench", "package", "pairs")
"""Modules that take long begin first: else the last of them runs alone."""
QUICK = {
    "tests/unit/": "",
    "tests/refinement/test_single_slices.py": "",
    "tests/conformance/test_kvledger.py": r"::test_scenario\w*\[.*-kvledger(-direct)?-1\]",
}
"""Where the tests are that `./dev test` runs, and how their names go on."""
CONTRACT = dict.fromkeys(
    (
        "tests/integration/test_contract.py",
        "tests/integration/test_newer_hooks.py",
        "tests/integration/test_unhashed.py",
        "tests/unit/identity/test_vllm_inputs.py",
        "tests/unit/vllm_glue/test_compat.py",
        "tests/unit/vllm_glue/test_interface.py",
    ),
    "",
)
CHOICES = {
    "quick": QUICK,
    "vllm_contract": CONTRACT,
    "vllm_interface": {
        **CONTRACT,
        **{f"tests/integration/test_{name}.py": "" for name in ("events", "media", "token_data", "weight_versions")},
        "tests/integration/test_copies.py": "",
        "tests/integration/test_retention.py": "::test_hints_",
        "tests/unit/cache/": "",
        "tests/unit/test_times.py": "::test_vllm_",
        "tests/unit/worker/memory/test_kernel_launches.py": "",
        "tests/conformance/test_kvledger.py": r"::test_scenario\w*\[.*-kvledger-[12]\]",
        "tests/conformance/test_releases.py": "::test_an_offloading_connector_",
    },
    "mooncake_interface": {
        **{f"tests/integration/test_{name}": "" for name in ("mooncake_", "cleared_store.py", "shared_memory.py")},
        "tests/unit/test_times.py": "::test_mooncake_",
    },
    "main_job": {"tests/e2e/test_demo.py": r"::test_main_job\["},
    "published": {"tests/published/": ""},
    "needs_newest_vllm": {"tests/e2e/test_topologies.py": "::test_pipeline"},
}
"""Markers that follow from names, in the form of QUICK. `scripts/selection.py` says which release runs which marker."""
LONG = ("tests/e2e/", "tests/proof/test_wrong.py")
"""Tests that take minutes. Like those with the marker `deep`, CI runs them only if a change concerns them."""
FIXED = {
    "tests/e2e/test_new_user.py": r"::test_\w+\[wheel\]",
    "tests/e2e/test_restart.py": "",
    "tests/e2e/test_hybrid_ranks.py": "",
    "tests/e2e/test_verify.py": "::test_a_right_engine_passes",
}
"""Long tests that CI runs every time, in the form of QUICK. The first follows the README's install lines."""
OUTCOMES = ("passed", "failed", "error", "skipped", "xfailed", "xpassed")
LEFT_OUT = pytest.StashKey[list[str]]()

with contextlib.suppress(ImportError):  # scripts/gpu-check.sh does without it
    from hypothesis import HealthCheck, settings

    # A busy machine is no fault.
    settings.register_profile(
        "kvledger", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=False, database=None
    )
    settings.load_profile("kvledger")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--json", type=Path, metavar="FILE", help="write the number of tests by outcome there")
    parser.addoption("--deep", action="store_true", help="deep tests, too")
    parser.addoption(
        "--ci", "--landing", action="store_true", help="as CI: the fixed set, and the long tests of what has changed"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Hypothesis gets the project's seed, unless `--hypothesis-seed` gives another."""
    if getattr(config.option, "hypothesis_seed", "") is None:
        config.option.hypothesis_seed = str(seed())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """To import all test files takes longer than the quick tests do."""
    markers = set(config.option.markexpr.split(" or "))
    if collection_path.suffix != ".py" or not markers <= CHOICES.keys():
        return None
    starts = tuple(start for marker in markers for start in CHOICES[marker])
    return None if collection_path.relative_to(ROOT).as_posix().startswith(starts) else True


def is_in(choice: dict[str, str], name: str) -> bool:
    return any(name.startswith(start) and re.match(rest, name.removeprefix(start)) for start, rest in choice.items())


def runs(name: str, *, deep: bool, changed: Collection[str]) -> bool:
    """Whether CI runs a test."""
    return not (deep or name.startswith(LONG)) or is_in(FIXED, name) or is_concerned(name, changed)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Markers first; then, of what `-m` has left, what is to run now."""
    for item in items:
        for folder in MARKED_FOLDERS:
            if folder in item.path.relative_to(ROOT).parts[:-1]:
                item.add_marker(folder)
        for marker, choice in CHOICES.items():
            if is_in(choice, item.nodeid):
                item.add_marker(marker)
    yield
    if config.option.ci:
        changed = changed_files()
        chosen = [i for i in items if runs(i.nodeid, deep=i.get_closest_marker("deep") is not None, changed=changed)]
        config.stash[LEFT_OUT] = [item.nodeid for item in items if item not in chosen]
        items[:] = chosen
    elif not config.option.deep and "deep" not in config.option.markexpr:
        items[:] = [item for item in items if item.get_closest_marker("deep") is None]
    longest = [f"test_{name}.py" for name in LONGEST]
    items.sort(key=lambda item: longest.index(item.path.name) if item.path.name in longest else len(longest))


def pytest_sessionfinish(session: pytest.Session) -> None:
    """With several processes, only these know which tests there are."""
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["left_out"] = session.config.stash.get(LEFT_OUT, [])


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    node.config.stash[LEFT_OUT] = getattr(node, "workeroutput", {}).get("left_out", [])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    if seed():
        terminalreporter.write_line(f"generated tests ran with {SEED_VARIABLE}={seed()}")
    if left_out := config.stash.get(LEFT_OUT, []):
        files = Counter(name.partition("::")[0] for name in left_out)
        terminalreporter.section("long tests that did not run; `./dev test --all --deep` runs them")
        terminalreporter.write_line(", ".join(f"{file} ({count})" for file, count in files.items()))
    if path := config.getoption("--json"):
        counts = {outcome: len(terminalreporter.stats.get(outcome, [])) for outcome in OUTCOMES}
        path.write_text(json.dumps({"exit_code": int(exitstatus), **counts}, indent=2) + "\n")
