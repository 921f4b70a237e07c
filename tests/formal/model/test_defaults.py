"""Any two features that an engine with default settings combines are together in some model."""

from collections.abc import Iterable
from itertools import combinations

import pytest

from conformance.model import main, manifest
from kvledger.settings.config import Settings

MODELS = [check for check in manifest.load() if check.kind == "model" and check.base.startswith("MC")]
ACTIONS = ("Abort", "Preempt", "Evict", "DmaFail", "RankDrop", "RankExpire")
ALWAYS = {"two requests", "two ranks", "two steps", "two jobs", "partial steps", "resets", "outages", "polls", *ACTIONS}
"""No setting of kvledger turns these off."""
FAMILIES = {"windows", "replicas"}
"""The served model decides these."""


def in_use(settings: Settings) -> set[str]:
    chosen = {
        "direct" if settings.asks_for_direct else "staged": True,
        "loads": settings.enable_lookup,
        "retries": settings.max_store_attempts > 1,
        "other sizes": settings.share_tp != "off",
        "checksums": settings.integrity != "off" and not settings.asks_for_direct,
    }
    return ALWAYS | {name for name, on in chosen.items() if on}


def modelled(check: manifest.Check) -> set[str]:
    config = check.config()
    if not {"PinnedNotFreed", "NoPoison", "NoWrongBytesUsed"} <= set(config.invariants):
        return set()
    constants = config.constants
    has = {
        "staged" if "Staged" in constants else "direct": True,
        "loads": constants["Loads"] == "= TRUE",
        "retries": constants["MaxAttempts"] != "= 0" and constants["MaxJob"] != "= 1",
        "other sizes": "Foreign" in constants,
        "checksums": "Damages" in constants,
        "two requests": "," in constants["Reqs"],
        "two ranks": "," in constants["Ranks"],
        "two steps": constants["Depth"] != "= 1",
        "two jobs": constants["MaxJob"] != "= 1",
        "partial steps": constants["PartSteps"] == "<- AnySteps",
        "resets": constants["MaxEpoch"] != "= 0",
        "outages": "Outages" in constants,
        "polls": "Polls" in constants,
        "windows": "Sliding" in constants,
        "replicas": "ShardOf" in constants,
    } | {action: constants.get(action) != "<- FALSE" for action in ACTIONS}
    return {name for name, on in has.items() if on}


def never_combined(features: set[str], models: Iterable[manifest.Check]) -> set[tuple[str, str]]:
    combined = {pair for model in models for pair in combinations(sorted(modelled(model)), 2)}
    return set(combinations(sorted(features), 2)) - combined


@pytest.mark.parametrize("settings", [Settings(), Settings(transfer_mode="direct")], ids=["staged", "direct"])
def test_some_model_has_each_pair_of_default_features(settings: Settings) -> None:
    assert never_combined(in_use(settings) | FAMILIES, MODELS) == set()


def test_one_model_has_all_default_features() -> None:
    assert any(in_use(Settings()) <= modelled(model) for model in MODELS)


def test_a_missing_pair_is_noticed() -> None:
    missing = never_combined(in_use(Settings()), [model for model in MODELS if not model.traces])
    assert ("checksums", "two steps") in missing
    assert ("loads", "staged") not in missing


def test_ci_checks_that_the_default_path_refines_the_proof_despite_vllms_faults() -> None:
    default_path = {"Staged": "<- Copied", "Loads": "= TRUE", "Depth": "= 2"}
    refining = [model.config().constants for model in MODELS if main.is_core(model) and model.property == "RefinesInd"]
    on_path = [constants for constants in refining if default_path.items() <= constants.items()]
    assert any(constants["CoreFaults"] == "<- AllFaults" for constants in on_path)
    assert any(constants["Ranks"] == "= {1, 2}" for constants in on_path)
