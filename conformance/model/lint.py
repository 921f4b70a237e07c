"""What no single run shows: actions and properties that no model has, and properties that kill no mutant."""

import re

from conformance.model import vacuity
from conformance.model.manifest import Check
from conformance.tla import module


def properties() -> list[str]:
    """Names of the properties of MooncakeStore and of RankTransfers."""
    text = module.text_of("MooncakeStoreProps") + module.text_of("RankTransfers").partition("(* The properties *)")[2]
    return ["PinnedNotFreed", *(name for name, _, _ in module.definitions(text) if name != "Unsettled")]


def actions() -> list[str]:
    """Names of the actions in MooncakeStore.tla, from their banners."""
    banners = re.findall(r"^\(\* ACTION  (.+?)(?:  +WHO|\n)", module.text_of("MooncakeStore"), re.M)
    return [name for banner in banners for name in re.findall(r"(\w+)(?:\([^)]*\))?(?: / |$)", banner.strip())]


def complaints(checks: list[Check]) -> list[str]:
    """Everything that is not as it must be over the whole set."""
    models = [(check, check.config()) for check in checks if check.kind == "model"]
    listed = {name for _, config in models for name in (*config.invariants, *config.properties)}
    killers = {check.property for check in checks if check.kind == "mutant"}
    taken = {
        action
        for model, config in models
        if vacuity.applies_to(model) and vacuity.is_of_mooncake_store(config)
        for action in actions()
        if vacuity.is_switched_on(action, config) and action not in model.ruled_out
    }
    return [
        *(f"property {name} is in no model" for name in properties() if name not in listed),
        *(f"property {name} kills no mutant" for name in properties() if name not in killers),
        *(f"action {name} is switched on in no model" for name in actions() if name not in taken),
    ]
