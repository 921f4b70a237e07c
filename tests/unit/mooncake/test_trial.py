"""Both ends of the trial of a set-up, without a process. test_late_join.py has the real child."""

import io
import os
import pickle
import subprocess
import sys
from unittest import mock

import pytest

from kvledger.errors import StoreError
from kvledger.mooncake import trial
from kvledger.settings.loading import load_settings
from kvledger.times import TRIAL_TIMEOUT_S

SETTINGS = load_settings({"master_server_address": "master:1"}, {})


@pytest.fixture
def run():
    with mock.patch.object(subprocess, "run") as made:
        yield made


def test_the_child_has_a_time_limit_and_imports_only_from_its_parents_path(run, monkeypatch):
    monkeypatch.setattr(sys, "path", ["", "/one", "/two"])
    monkeypatch.setenv("MC_TEST", "1")
    trial.try_set_up(SETTINGS)
    (command,), options = run.call_args
    assert ("-P" in command, options["env"]["PYTHONPATH"], options["env"]["MC_TEST"]) == (True, "/one:/two", "1")
    assert (options["timeout"], options["check"], pickle.loads(options["input"])) == (TRIAL_TIMEOUT_S, True, SETTINGS)


@pytest.mark.parametrize(
    ("error", "named"),
    [
        (subprocess.CalledProcessError(1, "child", b"noise\nno \xff route\n", b"more noise"), "no . route"),
        (subprocess.CalledProcessError(1, "child", b"", b"Traceback\nImportError"), "ImportError"),
        (subprocess.CalledProcessError(-9, "child", b"", b""), "SIGKILL.*doctor"),
        (subprocess.TimeoutExpired("child", 90), "timed out.*doctor"),
        (BlockingIOError("no further process"), "no further process.*doctor"),
    ],
    ids=["refused", "crashed", "killed", "hung", "not started"],
)
def test_each_failure_of_the_child_is_a_store_error_with_its_last_words(run, error, named):
    run.side_effect = error
    with pytest.raises(StoreError, match=named) as caught:
        trial.try_set_up(SETTINGS)
    assert "noise" not in str(caught.value)


def child(connect, **given):
    """The exit code, and what the child has said."""
    stdin = mock.Mock(buffer=io.BytesIO(pickle.dumps(load_settings({"master_server_address": "master:1"} | given, {}))))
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
