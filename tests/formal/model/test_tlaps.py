"""`./dev prove --tlaps`. No package index has TLAPS, so a script stands in for tlapm, and no test here checks the proof."""

import json

import pytest

from conformance.proof import tlaps
from conformance.proof.main import main
from conformance.tla import module
from conformance.tla.tlc import SPEC

NAME = "MooncakeStoreInd"


def test_the_page_names_todays_text_or_says_that_tlaps_has_not_checked_it():
    page = (SPEC / "PROOF.md").read_text(encoding="utf-8")
    has_passed = f"passed for the text `{tlaps.text_hash(NAME)}`" in page
    admission = "TLAPS has not checked today's text."
    assert has_passed != (admission in page), f"spec/PROOF.md needs either today's hash or this sentence: {admission}"


@pytest.mark.parametrize("edited", tlaps.modules_of(NAME))
@pytest.mark.parametrize(("added", "counts"), [("\nNew == 1\n", True), ("\n(* prose *)\n", False)])
def test_the_hash_covers_both_modules_and_no_comment(monkeypatch, edited, added, counts):
    before, text_of = tlaps.text_hash(NAME), module.text_of
    monkeypatch.setattr(module, "text_of", lambda name: text_of(name) + added * (name == edited))
    assert (tlaps.text_hash(NAME) != before) == counts


@pytest.fixture
def tlapm(tmp_path, monkeypatch):
    def write(script):
        file = tmp_path / "tlapm"
        file.write_text(
            f'#!/bin/sh\n[ "$1" = {NAME}Proof.tla ] && [ -f "$1" ] && [ -f {NAME}.tla ] || exit 9\n{script}\n'
        )
        file.chmod(0o755)
        monkeypatch.setenv(tlaps.VARIABLE, str(file))

    return write


@pytest.mark.parametrize(
    ("script", "code"),
    [
        ("echo '[INFO]: All 0 obligation proved.'; echo '[INFO]: All 1246 obligations proved.' >&2", 0),
        ("echo '[INFO]: All 2 obligations proved.'; echo '[ERROR]: 3/1246 obligations failed.'", 1),
        ("echo '[INFO]: All 1246 obligations proved.'; exit 3", 1),
        ("echo '[INFO]: All 0 obligation proved.'", 1),
        ("true", 1),
    ],
)
def test_only_a_run_that_says_so_has_proved_the_theorem(tlapm, tmp_path, capsys, script, code):
    tlapm(script)
    assert main(["--tlaps", "--json", str(tmp_path / "result.json")]) == code
    assert (tlaps.text_hash(NAME) in capsys.readouterr().out) == (code == 0)
    assert [one["ok"] for one in json.loads((tmp_path / "result.json").read_text())] == [code == 0]


def test_a_run_has_a_limit(tlapm, monkeypatch, capsys):
    tlapm("sleep 600")
    monkeypatch.setattr(tlaps, "LIMIT_S", 0.1)
    monkeypatch.setattr(tlaps, "PROGRESS_S", 0.1)
    assert main(["--tlaps"]) == 1
    assert "did not end" in capsys.readouterr().out


def test_a_missing_program_is_named_with_a_remedy(monkeypatch, capsys):
    monkeypatch.setenv(tlaps.VARIABLE, "/nowhere/tlapm")
    assert main(["--tlaps"]) == 2
    assert "/nowhere/tlapm. Remedy: install TLAPS" in capsys.readouterr().err
