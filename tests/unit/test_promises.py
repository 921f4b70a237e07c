"""Everything that an earlier release offered still works.

Each `promises-COMMIT.json` was taken from that commit's own code, and lists what the commit adds to the releases before it.
A setting that has lost its meaning may cost a line in the log. Nothing may disappear.
`test_moved.py` checks the internal names, and `integration/test_old_programs.py` runs programs of each release.
"""

import ast
import contextlib
import functools
import importlib
import inspect
import json
import os
import pickle
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from kvledger import plugin
from kvledger.cli import recorded
from kvledger.keys import RETIRED, Form
from kvledger.mooncake.client import StoreClient
from kvledger.observe import events
from kvledger.observe.metrics import METRICS
from kvledger.protocol import Job, Kind
from kvledger.scheduler.request_options import what_is_wrong
from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings
from tests.support.earlier import PUBLIC_MODULES, RELEASES, accepts, changed_fields, interface, promises_of
from tests.support.ledgers import make_ledger

ROOT = Path(__file__).resolve().parent.parent.parent


def merged(first: Any, later: Any) -> Any:
    if isinstance(first, dict):
        return first | {key: merged(first[key], value) if key in first else value for key, value in later.items()}
    return first + later if isinstance(first, list) else later


BY_RELEASE = {commit: promises_of(commit) for commit in RELEASES}
PROMISED = functools.reduce(merged, BY_RELEASE.values())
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
    assert {name: getattr(settings, name) for name in PROMISED["defaults"]} == PROMISED["defaults"] | safer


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


@pytest.mark.parametrize("export", PROMISED["exports"])
def test_what_others_import_is_there(export: str) -> None:
    module, _, name = export.partition(":")
    assert hasattr(importlib.import_module(module), name)


@pytest.mark.parametrize("commit", RELEASES)
def test_each_public_call_takes_the_arguments_of_a_release(commit) -> None:
    """kvledger calls the methods that programs implement, so those must not even get a new optional parameter."""
    today, broken = interface(), []
    for name, members in BY_RELEASE[commit]["calls"].items():
        for member, earlier in members.items():
            now = today.get(name, {}).get(member, "gone")
            exact = member and name.endswith(IMPLEMENTED_BY_PROGRAMS)
            if now == "gone" or not (now == earlier if exact else accepts(now, earlier)):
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
    """`./dev` is left out: its JSON files are the results of the project's own checks."""
    with_json = {command for command, options in PROMISED["commands"].items() if "--json" in options}
    listed = {case.partition(",")[0] for case in PROMISED["json"]}
    assert listed == {command for command in with_json if not command.startswith("./dev")}


@pytest.mark.parametrize(
    ("today", "changed"),
    [({"running": True, "new": 1}, set()), ({"running": None}, {".running"}), ({}, {".running"})],
)
def test_the_comparison_of_json(today, changed) -> None:
    assert changed_fields("kvledger store show, no store", today) == changed


def test_a_newer_method_of_the_store_client_has_a_body() -> None:
    """Clients that were written before the method get that body."""
    first = BY_RELEASE[RELEASES[0]]["calls"]["kvledger.mooncake.client:StoreClient"]
    methods = ast.parse(inspect.getsource(StoreClient)).body[0].body
    empty = {one.name for one in methods if isinstance(one, ast.FunctionDef) and len(one.body) == 1}
    assert "get" in empty
    assert empty <= first.keys()


def test_the_page_lists_what_all_lists() -> None:
    page = (ROOT / "docs/api.md").read_text(encoding="utf-8")
    rows = dict(re.findall(r"^\| `([\w.]+)` \| (.*?) \|", page, re.MULTILINE))
    assert rows.keys() == set(PUBLIC_MODULES)
    for module, names in rows.items():
        listed = set(re.findall(r"`(\w+)`", names))
        assert listed in ({"__all__"}, set(importlib.import_module(module).__all__)), module


def test_a_job_keeps_its_forms_on_the_way_to_a_rank() -> None:
    job = pickle.loads(pickle.dumps(Job(1, Kind.LOAD, 1, (1, 2), (b"1", b"2"), forms=(Form(3), Form(RETIRED, 4)))))
    assert (job.forms, job.shards, job.old) == ((Form(3), Form(RETIRED, 4)), (0, 4), {1})


def test_the_ledger_takes_the_arguments_of_3b29f12() -> None:
    ledger = make_ledger()
    for request_id in "abc":
        ledger.begin_generation(request_id)
    load = ledger.emit_load("a", [1, 2], [b"1", b"2"], now=0.0, shards=(0, 4), old=frozenset({0}))
    assert (load.shards, load.old, load.forms) == ((0, 4), {0}, (Form(RETIRED), Form(of=4)))
    assert Job(1, Kind.LOAD, 1, (1, 2), (b"1", b"2"), "", "a", (), frozenset({1})).forms == (Form(), Form(RETIRED))
    assert ledger.emit_store("b", 1, [3], [b"3"], now=0.0, keep=True).keep
    assert ledger.offer("c", 1, 1, lambda _: ([4], [b"4"]), now=0.0, keep=True).job.keep


@pytest.mark.parametrize("commit", RELEASES)
def test_a_request_may_ask_the_same(commit) -> None:
    assert what_is_wrong(BY_RELEASE[commit].get("request_options", {})) == ""


def test_each_metric_has_its_name_and_labels() -> None:
    labels = {metric.full_name: set(metric.labels) for metric in METRICS.values()}
    gone = {name: asked for name, asked in PROMISED["metrics"].items() if not set(asked) <= labels.get(name, set())}
    assert gone == {}
    assert set(PROMISED["metrics"]) <= set(labels)


def test_events_are_the_same() -> None:
    assert PROMISED["kv_events"].items() <= events.WHERE.items()
    drawn = set(PROMISED["recorded_events"]) - {"Header"}
    assert [kind for kind in drawn if not hasattr(recorded._Reader, kind)] == []


def test_the_suite_has_the_same_targets_properties_and_scenarios() -> None:
    """A program names scenarios in `known`."""
    from kvledger_conformance.suite import properties, scenarios, targets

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
