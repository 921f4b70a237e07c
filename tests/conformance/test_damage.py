"""A store that damages objects: the suite tells connectors that notice it from connectors that do not."""

import dataclasses
import json

import pytest

from kvledger.worker.transfer.store.batches import StoreBatches
from kvledger_conformance import __main__ as cli
from kvledger_conformance.suite import machines, runner, targets
from kvledger_conformance.suite.damage import DAMAGES
from kvledger_conformance.suite.driver import replay
from kvledger_conformance.suite.scenarios import SCENARIOS

PROPERTY = "wrong-objects-refused"
DAMAGED = [(s, a["kind"]) for s in SCENARIOS if s.breaks == PROPERTY for a in s.script if a["do"] == "damage"]
# A check must be seen to fail, and the checksum or the cipher would refuse the wrong bytes first.
NO_CHECKS = {"integrity": "off", "store_secret": "off"}
UNCHECKED = targets.KVLEDGER.with_options(**NO_CHECKS)
NOTICES = {
    "staged": (targets.KVLEDGER, DAMAGES),
    "only the cipher": (targets.KVLEDGER.with_options(integrity="off"), DAMAGES),
    "only the checksum": (targets.KVLEDGER.with_options(store_secret="off"), DAMAGES),
    "direct": (targets.KVLEDGER.with_options(transfer_mode="direct"), targets.find("kvledger-direct").damages),
    "off": (UNCHECKED, ()),
    "in-tree": (targets.VLLM, ()),
}


def broken(target, scenario, past=frozenset()) -> str | None:
    violation = replay(target, scenario.shape, scenario.script, past=past)
    return None if violation is None else violation.name


def test_each_kind_of_damage_has_a_scenario():
    assert {kind for _, kind in DAMAGED} == set(DAMAGES)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")  # in-tree threads end by SystemExit
@pytest.mark.parametrize("mode", NOTICES)
@pytest.mark.parametrize(("scenario", "kind"), DAMAGED, ids=[s.name for s, _ in DAMAGED])
def test_a_connector_notices_exactly_what_it_promises(mode, scenario, kind):
    target, noticed = NOTICES[mode]
    assert broken(target, scenario) == (None if kind in noticed else PROPERTY)


def test_damage_breaks_no_other_property():
    assert {broken(UNCHECKED, scenario, frozenset({PROPERTY})) for scenario, _ in DAMAGED} == {None}


def test_a_connector_that_leaves_a_damaged_object_in_the_store_is_found(monkeypatch):
    (scenario,) = (s for s in SCENARIOS if s.name == "a damaged object is replaced")
    monkeypatch.setattr(StoreBatches, "remove", lambda _self, _names: None)
    assert broken(targets.KVLEDGER, scenario) == scenario.breaks


@pytest.mark.long
@pytest.mark.parametrize("kind", DAMAGES)
def test_the_machine_finds_each_kind_without_checksums(kind):
    violation = machines.Search("damage", dataclasses.replace(UNCHECKED, damages=(kind,))).first(40)
    assert violation is not None
    assert violation.name == PROPERTY


def test_the_option_chooses_the_damage_and_a_finding_replays_without_it(monkeypatch, tmp_path):
    monkeypatch.setattr(runner, "SCENARIOS", [s for s, kind in DAMAGED if kind == "flip"])
    monkeypatch.setattr(runner, "SCENARIO_SHRINK_S", 0.0)
    direct = ["--machines", "none", "--target", "kvledger-direct"]
    unchecked = ["--machines", "none", "--extra", json.dumps(NO_CHECKS)]
    assert cli.main(unchecked) == cli.EXIT_BROKEN
    assert cli.main([*unchecked, "--damage", "none"]) == cli.EXIT_HOLDS
    assert cli.main(direct) == cli.EXIT_HOLDS
    assert cli.main([*direct, "--damage", "flop"]) == cli.EXIT_USAGE
    assert cli.main([*direct, "--damage", "all", "--scripts", str(tmp_path)]) == cli.EXIT_BROKEN
    assert cli.main(["replay", str(tmp_path / f"01-{PROPERTY}.json")]) == cli.EXIT_BROKEN
