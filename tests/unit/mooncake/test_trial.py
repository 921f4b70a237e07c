"""Both ends of the trial of a set-up, without Mooncake. test_late_join.py has the real child."""

import io
import os
import pickle
import subprocess
import sys
from dataclasses import asdict, replace
from unittest import mock

import pytest

from kvledger.errors import StoreError
from kvledger.mooncake import trial
from kvledger.runtime.background import LateError
from kvledger.runtime.times import TRIAL_TIMEOUT_S
from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings
from tests.support.storage import client_at

SETTINGS = client_at("127.0.0.1:1")


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Makes a trial whose child is a shell script, and so joins nothing."""
    monkeypatch.setattr(sys, "executable", str(child := tmp_path / "python"))

    def run_script(script):
        if script is not None:
            child.write_text(f"#!/bin/sh\ncd '{tmp_path}'\ncat > given\n{script}\n")
            child.chmod(0o700)
        trial.try_set_up(SETTINGS)

    return run_script


def test_the_child_gets_the_settings_and_imports_only_from_its_parents_path(run, monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "path", ["", "/one", "/two"])
    monkeypatch.setenv("INHERITED", "yes")
    run('echo "$1 $PYTHONPATH $INHERITED" > seen')
    assert (tmp_path / "seen").read_text() == "-P /one:/two yes\n"
    given = pickle.loads((tmp_path / "given").read_bytes())
    assert Settings(**given) == replace(SETTINGS.written, master_http=None)


@pytest.mark.parametrize(
    ("script", "named"),
    [
        (r"printf 'noise\nno \377 route\n'; echo noise >&2; exit 1", "no . route"),
        (r"printf 'noise\nImportError' >&2; exit 1", "ImportError"),
        ("kill -9 $$", "-9.*doctor"),
        (None, "No such file.*doctor"),
    ],
    ids=["refused", "crashed", "killed", "not started"],
)
def test_each_failure_of_the_child_is_a_store_error_with_its_last_words(run, script, named):
    with pytest.raises(StoreError, match=named) as caught:
        run(script)
    assert "noise" not in str(caught.value)


def test_a_child_that_hangs_is_killed_after_its_limit(run, monkeypatch):
    monkeypatch.setattr(trial, "call_within", late := mock.Mock(side_effect=LateError(mock.Mock(), TRIAL_TIMEOUT_S)))
    monkeypatch.setattr(subprocess, "Popen", start := mock.Mock())
    with pytest.raises(StoreError, match=r"no answer.*doctor"):
        run(None)
    assert (late.call_args.args[2], start.return_value.kill.called) == (TRIAL_TIMEOUT_S, True)


def child(connect, **given):
    """The exit code, and what the child has said."""
    settings = load_settings({"master_server_address": "master:1"} | given, {})
    stdin = mock.Mock(buffer=io.BytesIO(pickle.dumps(asdict(settings))))
    system = mock.Mock(spec=os, _exit=sys.exit)
    stand_ins = {"os": system, "sys": mock.Mock(stdin=stdin), "MooncakeClient": mock.Mock(connect=connect)}
    with mock.patch.multiple(trial, **stand_ins), pytest.raises(SystemExit) as end:
        trial._main()
    return end.value.code, b"".join(call.args[1] for call in system.write.call_args_list)


@pytest.mark.parametrize(("server", "closes"), [("P2PHANDSHAKE", False), ("http://server:1/metadata", True)])
def test_the_child_gives_no_memory_and_a_metadata_server_forgets_it(server, closes):
    assert child(connect := mock.Mock(), metadata_server=server) == (0, b"")
    assert (connect.call_args.kwargs["segment_bytes"], connect.return_value.close.called) == (0, closes)


def test_a_refused_child_ends_with_the_reason_on_a_line_of_its_own():
    error = StoreError("setup", None, "no route")
    assert child(mock.Mock(side_effect=error)) == (1, f"\n{error}".encode())
