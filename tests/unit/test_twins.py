"""Each mutant of a safety property has a twin in the code or a reason, and each twin still fits the code."""

import re
from pathlib import Path

import pytest

from conformance.model import manifest
from conformance.refinement.twins.in_adapter import LEDGER_PATCHES
from conformance.refinement.twins.patches import PATCHES
from conformance.refinement.twins.table import TWINS
from conformance.tla import configurations
from kvledger.scheduler.lookup.questions import leading
from tests.formal.twins import put_back
from tests.formal.twins.edits import Edit, edits_of
from tests.formal.twins.plugin import objection, with_twin
from tests.formal.twins.tables import ENTRIES, TABLES, read_tables

pytestmark = pytest.mark.uses("spec/mutants/", "conformance/refinement/twins/", "tests/formal/schedules/wrong.toml")

ROOT = Path(__file__).parents[2]
WITH_SCHEDULES = read_tables(*TABLES, ROOT / "tests/formal/schedules/wrong.toml")
EDITED = {name: entry for name, entry in WITH_SCHEDULES.items() if "function" in entry}
PATCHED = {mutant for twin in TWINS for mutant in twin.mutant} | LEDGER_PATCHES.keys()
TWINNED = EDITED.keys() | PATCHED
EXPLAINED = ENTRIES.keys() - EDITED.keys()
MUTANTS = {check.name: check.property for check in manifest.load() if check.kind == "mutant"}
LEADING = "scheduler.lookup.questions:leading"


def test_each_mutant_of_a_safety_property_has_a_twin_or_a_reason():
    of_safety = {name for name, broken in MUTANTS.items() if not configurations.is_liveness(broken)}
    assert sorted(of_safety - TWINNED - EXPLAINED) == [], (
        "add these mutants to a table; see tests/formal/twins/README.md"
    )


def test_no_reason_is_outdated():
    assert (EXPLAINED | PATCHED) - MUTANTS.keys() == set()
    assert not EXPLAINED & TWINNED
    assert {entry["same_as"] for entry in ENTRIES.values() if "same_as" in entry} - TWINNED == set()


def test_each_entry_has_one_of_the_three_forms():
    forms = [{"function", "old", "new", "test"}, {"same_as"}, {"impossible"}]
    assert [name for name, entry in ENTRIES.items() if entry.keys() - {"also", "finding"} not in forms] == []


def test_each_edit_fits_the_code():
    for name, entry in EDITED.items():
        edits = edits_of(entry)
        assert len({edit.function for edit in edits}) == len(edits), f"{name} edits a function twice; join the edits"
        for edit in edits:
            edit.compiled()


def test_each_patch_finds_the_names_that_it_replaces():
    for patch in (*PATCHES.values(), *put_back.TWINS.values()):
        with patch():
            pass


def test_the_test_of_each_twin_exists(pytestconfig):
    """The plugin checks the test's parameters."""
    assert pytestconfig.pluginmanager.has_plugin("tests.formal.twins.plugin")
    for name in ENTRIES.keys() - EXPLAINED:
        file, function, *_ = re.split(r"::|\[", ENTRIES[name]["test"])
        assert f"\ndef {function}(" in (ROOT / file).read_text(encoding="utf-8"), name


@pytest.mark.parametrize("case", ["case"])
def test_the_run_with_a_twin_has_its_own_id(request, case):
    """Reports and the record of long tests go by the id."""
    assert with_twin(request.node, "name").nodeid.endswith(f"_own_id[{case}-twin-name]")


def test_an_edit_reaches_an_imported_name_and_ends_with_its_block():
    with Edit(LEADING, "one != 1", "one == 1").applied():
        assert leading([1, 0]) == 0
    assert leading([1, 0]) == 1


@pytest.mark.parametrize(("function", "old"), [(LEADING, "gone"), (LEADING, "found"), (f"{LEADING}_gone", "one != 1")])
def test_an_edit_that_does_not_fit_is_refused(function, old):
    with pytest.raises(LookupError, match="update the twin"):
        Edit(function, old, "").compiled()


@pytest.mark.parametrize(
    ("failure", "log", "counts"),
    [("wrong KV", "", True), (None, "", False), ("no hit", "", False), ("wrong KV", "NameError: x", False)],
    ids=["rejected", "survives", "other finding", "crashes"],
)
def test_only_the_expected_failure_rejects_a_twin(failure, log, counts):
    assert (objection(failure, log, finding="wrong KV") is None) == counts
