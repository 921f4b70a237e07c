"""Tests, the demo, the suite and the benchmarks run what users run. `tests/defaults.toml` lists each exception."""

import ast
import dataclasses
import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from kvledger.settings.config import Settings

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("tests", "demo", "harness", "conformance", "bench", "scripts")
OFF = ("false", "off", "no", "0", "0.0")
ON_BY_DEFAULT = {"self_tests"} | {
    field.name
    for field in dataclasses.fields(Settings)
    if field.default in ("on", "auto") or (isinstance(field.default, int | float) and field.default > 0)
} - {"global_segment_size", "local_buffer_size", "embedded_linger_s"}
"""Without the three for which 0 is a size or a time like any other. `self_tests` is a field of `Parts`."""
IN_TEXT = re.compile(r"""(\w+)["']?\s*[=:]\s*["']?(false|off|no|0(?:\.0)?)(?![\w.])""", re.IGNORECASE)


def pairs(node):
    """Names and values in keyword arguments, dictionaries, assignments to an item, and two constants in a row."""
    match node:
        case ast.keyword(arg=name, value=ast.Constant(value=value)):
            yield name, value
        case ast.Assign(targets=[ast.Subscript(slice=ast.Constant(value=name))], value=ast.Constant(value=value)):
            yield name, value
        case ast.Dict():
            items = zip(node.keys, node.values, strict=True)
            yield from (
                (k.value, v.value) for k, v in items if isinstance(k, ast.Constant) and isinstance(v, ast.Constant)
            )
        case (
            ast.Tuple(elts=[ast.Constant(value=name), ast.Constant(value=value)])
            | ast.Call(args=[ast.Constant(value=name), ast.Constant(value=value)])
        ):
            yield name, value
        case ast.Constant(value=str(text)):  # programs, JSON and command lines
            yield from IN_TEXT.findall(text)


def switched_off(text, *, python=True):
    found = (pair for node in ast.walk(ast.parse(text)) for pair in pairs(node)) if python else IN_TEXT.findall(text)
    names = {str(name).lower().removeprefix("kvledger_") for name, value in found if str(value).lower() in OFF}
    return names & ON_BY_DEFAULT


def test_the_list_names_exactly_the_defaults_that_are_switched_off():
    """If this fails, remove the switch. Add it to the list only if the test cannot do its job with the default."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", *FOLDERS]
    files = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout.splitlines()
    found = {
        f"{file}: {name}"
        for file in files
        if file.endswith((".py", ".sh", ".toml")) and ROOT / file != Path(__file__).resolve() and (ROOT / file).exists()
        for name in switched_off((ROOT / file).read_text(encoding="utf-8"), python=file.endswith(".py"))
    }
    entries = tomllib.loads((ROOT / "tests" / "defaults.toml").read_text(encoding="utf-8"))["off"]
    assert all(entry["why"] for entry in entries)
    listed = {f"{file}: {name}" for one in entries for file, names in one["in"].items() for name in names.split()}
    assert {"not listed": sorted(found - listed), "stale": sorted(listed - found)} == {"not listed": [], "stale": []}


@pytest.mark.parametrize(
    ("code", "found"),
    [
        ("engines(decline_slow_loads=False)", True),
        ("extra = {'shared_memory': False}", True),
        ("extra['integrity'] = 'off'", True),
        ("monkeypatch.setenv('KVLEDGER_REFUSED_RETRY_S', '0')", True),
        ("""run('--extra={"lookup_async": false}')""", True),
        ("engines(decline_slow_loads=True, save_decode_cache=False)", False),
        ("run('refused_retry_s=0.5')", False),
    ],
)
def test_each_way_to_write_a_switch_is_seen(code, found):
    assert bool(switched_off(code)) == found
