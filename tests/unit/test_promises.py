"""Everything that b7d0c5a and 3b29f12 offered still works.

`promises-b7d0c5a.json` lists it, taken from that commit's own code, and `promises-3b29f12.json` lists what the later commit adds.

A setting that has lost its meaning may cost a line in the log, and a name may lead to other code. Nothing may disappear.
"""

import contextlib
import importlib
import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from kvledger import plugin
from kvledger.cli import recorded
from kvledger.config import Settings, load_settings
from kvledger.keys import RETIRED, Form
from kvledger.observe import events
from kvledger.observe.metrics import METRICS
from kvledger.protocol import Job, Kind
from kvledger.request_options import what_is_wrong
from tests.support.ledgers import make_ledger

ROOT = Path(__file__).resolve().parent.parent.parent


def merged(first: Any, later: Any) -> Any:
    if isinstance(first, dict):
        return first | {key: merged(first[key], value) if key in first else value for key, value in later.items()}
    return first + later if isinstance(first, list) else later


FIRST, LATER = (
    json.loads(Path(__file__).with_name(f"promises-{commit}.json").read_bytes()) for commit in ("b7d0c5a", "3b29f12")
)
PROMISED = merged(FIRST, LATER)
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


def test_the_ledger_takes_the_arguments_of_3b29f12() -> None:
    ledger = make_ledger()
    for request_id in "abc":
        ledger.begin_generation(request_id)
    load = ledger.emit_load("a", [1, 2], [b"1", b"2"], now=0.0, shards=(0, 4), old=frozenset({0}))
    assert (load.shards, load.old, load.forms) == ((0, 4), {0}, (Form(RETIRED), Form(of=4)))
    assert Job(1, Kind.LOAD, 1, (1, 2), (b"1", b"2"), "", "a", (), frozenset({1})).forms == (Form(), Form(RETIRED))
    assert ledger.emit_store("b", 1, [3], [b"3"], now=0.0, keep=True).keep
    assert ledger.offer("c", 1, 1, lambda _: ([4], [b"4"]), now=0.0, keep=True).job.keep


@pytest.mark.parametrize("promised", [FIRST, LATER])
def test_a_request_may_ask_the_same(promised) -> None:
    assert what_is_wrong(promised["request_options"]) == ""


def test_each_metric_has_its_name_and_labels() -> None:
    labels = {metric.full_name: set(metric.labels) for metric in METRICS.values()}
    gone = {name: asked for name, asked in PROMISED["metrics"].items() if not set(asked) <= labels.get(name, set())}
    assert gone == {}
    assert set(PROMISED["metrics"]) <= set(labels)


def test_events_are_the_same() -> None:
    assert PROMISED["kv_events"].items() <= events.WHERE.items()
    drawn = set(PROMISED["recorded_events"]) - {"Header"}
    assert [kind for kind in drawn if not hasattr(recorded._Reader, kind)] == []


def test_the_suite_has_the_same_targets_and_properties() -> None:
    from kvledger_conformance.suite import properties, targets

    assert set(PROMISED["conformance_targets"]) <= set(targets.BUILT_IN)
    assert set(PROMISED["conformance_properties"]) <= set(properties.PROPERTIES)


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
