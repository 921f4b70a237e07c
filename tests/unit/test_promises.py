"""Everything that the manual of the last release shows is still there.

`promises.json` lists it. For options and JSON fields the manual refers to `--help` and `--json`, so these count as shown.
"""

import ast
import contextlib
import importlib
import inspect
import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from kvledger import plugin
from kvledger.mooncake.client import StoreClient
from kvledger.observe import events
from kvledger.observe.metrics import METRICS
from kvledger.scheduler.request_options import what_is_wrong
from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings
from tests.support.earlier import PROMISED, accepts, changed_fields, parameters

ROOT = Path(__file__).resolve().parent.parent.parent
IMPLEMENTED_BY_PROGRAMS = ("StoreClient", "ConnectStore", "Fence")
MASTER = {"master_server_address": "10.0.0.7:50051"}


def kept(settings: Settings, name: str) -> bool:
    """Whether a setting has the promised value, or a line says why that has no effect."""
    value = PROMISED["settings"][name]
    return getattr(settings, name, None) == (tuple(value) if isinstance(value, list) else value) or any(
        name in line for line in settings.ignored
    )


@pytest.mark.parametrize("name", PROMISED["settings"])
def test_a_setting_is_accepted_from_each_source(name: str, tmp_path: Path) -> None:
    value = PROMISED["settings"][name]
    assert kept(load_settings({**MASTER, name: value}, {}), name)
    others = {"KVLEDGER_MASTER_SERVER_ADDRESS": "10.0.0.7:50051"}
    assert kept(
        load_settings(
            {}, {**others, f"KVLEDGER_{name.upper()}": json.dumps(value) if isinstance(value, list) else str(value)}
        ),
        name,
    )
    (tmp_path / "mooncake.json").write_text(json.dumps({**MASTER, name: value}), encoding="utf-8")
    assert kept(load_settings({}, {"MOONCAKE_CONFIG_PATH": str(tmp_path / "mooncake.json")}), name)


def test_each_setting_keeps_its_default() -> None:
    settings = load_settings({}, {})
    safer = {"weights_digest": "full", "read_format_1": False}  # the earlier defaults could give wrong answers
    roomier = {"compression": "auto"}
    assert {name: getattr(settings, name) for name in PROMISED["defaults"]} == PROMISED["defaults"] | safer | roomier


@pytest.mark.parametrize(("variable", "name"), PROMISED["variables"].items())
def test_a_variable_of_mooncakes_is_heard(variable: str, name: str) -> None:
    assert kept(load_settings({}, {"MOONCAKE_MASTER": "h:1", variable: str(PROMISED["settings"][name])}), name)


def test_options_without_effect_do_not_stop_a_start() -> None:
    for name, value in PROMISED["without_effect"].items():
        load_settings({name: value}, {})


def test_the_package_offers_the_same_names() -> None:
    project, suite = (
        tomllib.loads((ROOT / folder / "pyproject.toml").read_text(encoding="utf-8"))["project"]
        for folder in (".", "conformance")
    )
    assert PROMISED["connector"] == plugin.NAME
    assert set(PROMISED["extras"]) <= set(project["optional-dependencies"])
    offered = {**project["entry-points"], "scripts": project["scripts"], "scripts of the suite": suite["scripts"]}
    for group, names in PROMISED["entry_points"].items():
        for name in names:
            module, _, function = offered[group][name].partition(":")
            assert callable(getattr(importlib.import_module(module), function))


@pytest.mark.parametrize("module", PROMISED["names"])
def test_a_module_offers_its_names(module: str) -> None:
    imported = importlib.import_module(module)
    assert [name for name in PROMISED["names"][module] if not hasattr(imported, name)] == []


@pytest.mark.parametrize("name", PROMISED["calls"])
def test_a_call_takes_the_same_arguments(name: str) -> None:
    """kvledger calls the methods that programs implement, so those must not even get a new optional parameter."""
    module, _, attribute = name.partition(":")
    owner, broken = getattr(importlib.import_module(module), attribute), []
    for member, earlier in PROMISED["calls"][name].items():
        if member in getattr(owner, "__dataclass_fields__", ()):
            continue
        now = parameters(getattr(owner, member) if member else owner)
        exact = member and name.endswith(IMPLEMENTED_BY_PROGRAMS)
        if not (now == earlier if exact else accepts(now, earlier)):
            broken.append(f"{name}.{member}: was ({earlier}), is ({now})")
    assert broken == []


@pytest.mark.parametrize(
    ("today", "fits"),
    [
        ("a, b=, *, c", True),
        ("a=, b=, c=, *, d=", True),
        ("a, b, *, c", False),
        ("a, b=, *, c, d", False),
        ("b=, a=, *, c", False),
        ("a, *, b=, c", False),
        ("a, b=", False),
        (None, False),
    ],
)
def test_the_comparison_of_parameters(today, fits) -> None:
    assert accepts(today, "a, b=, *, c") == fits


def test_each_json_of_a_command_has_its_fields_listed():
    with_json = {command for command, options in PROMISED["commands"].items() if "--json" in options}
    listed = {case.partition(",")[0] for case in PROMISED["json"]}
    assert listed == with_json - {"kvledger store status"}


@pytest.mark.parametrize(
    ("today", "changed"),
    [({"running": True, "new": 1}, set()), ({"running": None}, {".running"}), ({}, {".running"})],
)
def test_the_comparison_of_json(today, changed) -> None:
    assert changed_fields("kvledger store show, no store", today) == changed


def test_a_newer_method_of_the_store_client_has_a_body() -> None:
    """Clients that were written before the method get that body."""
    methods = ast.parse(inspect.getsource(StoreClient)).body[0].body
    empty = {one.name for one in methods if isinstance(one, ast.FunctionDef) and len(one.body) == 1}
    assert "get" in empty
    assert empty <= set(PROMISED["required_of_a_store_client"])


def test_the_page_lists_what_all_lists() -> None:
    page = (ROOT / "docs/api.md").read_text(encoding="utf-8")
    rows = dict(re.findall(r"^\| `([\w.]+)` \| (.*?) \|", page, re.MULTILINE))
    assert rows.keys() == PROMISED["names"].keys()
    for module, names in rows.items():
        listed = set(re.findall(r"`(\w+)`", names))
        assert listed in ({"__all__"}, set(importlib.import_module(module).__all__)), module


def test_a_request_may_ask_the_same() -> None:
    assert what_is_wrong(PROMISED["request_options"]) == ""


def test_each_metric_has_its_name_and_labels() -> None:
    labels = {metric.full_name: set(metric.labels) for metric in METRICS.values()}
    gone = {name: asked for name, asked in PROMISED["metrics"].items() if not set(asked) <= labels.get(name, set())}
    assert gone == {}
    assert set(PROMISED["metrics"]) <= set(labels)


def test_events_are_the_same() -> None:
    assert PROMISED["kv_events"].items() <= events.WHERE.items()


def test_the_suite_has_the_same_targets_properties_and_scenarios() -> None:
    """A program names scenarios in `known`."""
    from kvledger_conformance import properties
    from kvledger_conformance.suite import scenarios, targets

    assert set(PROMISED["conformance_targets"]) <= set(targets.BUILT_IN)
    assert set(PROMISED["conformance_properties"]) <= set(properties.PROPERTIES)
    assert set(PROMISED["conformance_scenarios"]) <= {scenario.name for scenario in scenarios.SCENARIOS}


def test_files_that_the_docs_name_are_there() -> None:
    assert [file for file in PROMISED["files"] if not (ROOT / file).exists()] == []


def help_of(command: str, capsys: pytest.CaptureFixture[str]) -> str:
    program, *words = command.split()
    if program == "kvledger-conformance" or command.startswith("./dev conformance "):
        from conformance.refinement.__main__ import add_commands
        from kvledger_conformance.__main__ import parser

        with contextlib.suppress(SystemExit):
            parser(program, add_commands).parse_args([words[-1], "--help"])
        return capsys.readouterr().out
    call = [sys.executable, "-m", "kvledger"] if program == "kvledger" else [str(ROOT / "dev")]
    environment = {**os.environ, "COLUMNS": "250"}  # no option is cut
    run = subprocess.run([*call, *words, "--help"], check=True, capture_output=True, text=True, env=environment)
    return run.stdout


@pytest.mark.parametrize("command", PROMISED["commands"])
def test_a_command_has_its_options(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    text = help_of(command, capsys)
    missing = [
        word
        for word in PROMISED["commands"][command]
        if not re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", text, re.IGNORECASE)
    ]
    assert missing == []
    assert text
