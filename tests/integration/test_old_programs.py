"""Programs that were written for earlier releases. They see what a comparison of parameters cannot: changed behaviour."""

import importlib
import json
from pathlib import Path

import pytest

from tests.support.earlier import RELEASES, changed_fields, promises_of, run_with
from tests.support.releases import until


def check_json(commit, folder):
    """A program writes what the commands have printed into its folder."""
    for case in promises_of(commit).get("json", {}):
        if "," in case:  # the tests of `verify` and of the suite compare the other cases
            assert changed_fields(case, json.loads((folder / f"{case}.json").read_bytes())) == set(), case


@pytest.mark.filterwarnings("ignore:kvledger.* is internal:DeprecationWarning")
@pytest.mark.parametrize("commit", RELEASES)
def test_a_program_works_today(commit, tmp_path):
    importlib.import_module(f"tests.integration.old_programs.for_{commit}").main(tmp_path)
    check_json(commit, tmp_path)


@pytest.mark.deep
@until(33)  # the first commit runs on no later release
@pytest.mark.parametrize("commit", RELEASES)
def test_a_program_works_on_its_own_release(commit, tmp_path, tmp_path_factory):
    folder = tmp_path_factory.mktemp("store")
    run_with(commit, tmp_path, Path(__file__).with_name("old_programs") / f"for_{commit}.py", folder)
    check_json(commit, folder)
