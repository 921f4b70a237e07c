"""`./dev spec` rejects a model with an action that is never taken, or with a property that cannot fail."""

import dataclasses

import pytest

from conformance.model import main, manifest, vacuity
from conformance.tla import configurations, tlc

CHECKS = manifest.load()
BY_NAME = {check.name: check for check in CHECKS}


@pytest.mark.parametrize("refines", [False, True], ids=["plain", "with a refinement mapping"])
def test_what_was_vacuous_in_the_earlier_main_case_is_rejected(monkeypatch, refines):
    """Prompts of one block, and properties about loads and retries. One rank and one job keep the run short."""
    earlier = configurations.of_model("MCOneId").changed(
        {"Ranks": "= {1}", "MaxJob": "= 1"},
        invariants=["TypeOK", "DmaHasJob", "LoadHasJob", "RefsExact", "BudgetKept", "HitIsWhole"],
        properties=["OldGenerationHarmless"],
    )
    monkeypatch.setattr(configurations, "of_model", lambda _: earlier)
    model = dataclasses.replace(BY_NAME["MCTakeBack" if refines else "MCOneId"], name="Earlier", ruled_out=("Finish",))

    run = vacuity.run(model, CHECKS, timeout_s=120, short=True)

    assert run.result == "pass"
    assert [finding.split()[0] for finding in run.vacuous] == [
        "Compute", "PreemptForSpace", "Finish", "LoadHasJob", "BudgetKept", "HitIsWhole", "OldGenerationHarmless",
    ]  # fmt: skip
    assert "Compute is switched on, but never taken" in main.verdict(model, run, main.figures(model, run))


def test_the_runner_rejects_a_property_without_a_mutant_and_without_a_witness(monkeypatch, capsys):
    monkeypatch.setattr(manifest, "load", lambda: [c for c in CHECKS if (c.base, c.property) != ("Tail", "NoPoison")])
    assert main.main(["Tail"]) == 1
    assert "NoPoison has no mutant in these bounds, and no Witness_NoPoison" in capsys.readouterr().out


def test_a_mutant_with_other_bounds_does_not_count():
    model, mutant = BY_NAME["MC"], BY_NAME["no-pins"]
    wider = dataclasses.replace(mutant, constants=mutant.constants | {"MaxJob": "= 3"})
    assert "PinnedNotFreed" not in vacuity.unbroken(model, [mutant])
    assert "PinnedNotFreed" in vacuity.unbroken(model, [wider])
    assert "PinnedNotFreed" in vacuity.unbroken(model, [BY_NAME["tail-not-pinned"]])


def test_an_action_is_on_only_with_its_feature_and_goes_by_the_models_name():
    config = configurations.of_model("MCDefaultPath")
    taken = dict.fromkeys(["DropRefused", "AdmitLoad", "Abort", "Poll", "Reset"], 0) | {"Compute": 3}
    assert list(vacuity.idle_actions(config, taken)) == ["RankDrop", "AdmitLoad"]


def test_only_the_last_report_of_coverage_counts_and_an_actions_cases_add_up():
    line = "<{} line 1, col 1 to line 1, col 4 of module M{}>: 0:{}\n".format
    head = "The coverage statistics at 2027-01-04\n"
    output = head + line("Go", "", 1) + head + line("Go", "", 0) + line("Go", " (2 3 4 5)", 7) + line("Stay", "", 0)
    assert tlc.read_coverage(output) == {"Go": 7, "Stay": 0}


def test_the_rule_applies_to_every_exhaustive_model_of_the_protocol():
    exempt = {check.name for check in CHECKS if check.kind == "model" and not vacuity.applies_to(check)}
    assert exempt == {"Canary", "UtilTest", "MCDefault", "MCDefaultDirect", "MCDefaultGroups", "MCDefaultFaults"}
