"""The rule against checks that cannot fail.

In a model, each action that is switched on must be taken, which TLC's coverage shows. An action is off if the
configuration says so, if its feature is off, or if the manifest lists it as ruled out by the bounds.

Each listed property needs a mutant that breaks it within the model's bounds, or a witness. `Witness_P` is true in a state
in which the property `P` has something to say, and the model must reach such a state.
"""

import re
from collections.abc import Iterable, Iterator

from conformance.model import manifest
from conformance.model.manifest import Check
from conformance.tla import cfg, configurations, module, tlc

UNCONDITIONAL = {"TypeOK", "RefinesPins", "RefinesInd"}
"""These have something to say about every state or step, so they need no witness."""
ABOUT_TLC = {"Canary", "UtilTest"}
"""These models test the checker and its helpers, so the rule does not apply."""
SWITCHED_OFF = {"= FALSE", "= 0", ""}
"""The values with which a constant of the manifest's table `needs` turns its feature off."""
_LIST_OF_ACTIONS = re.compile(r"\w+Next")
"""A definition such as `EnvironmentNext`. TLC 1.8 shows a quantifier over an empty constant set in it as an action of
that name, which is never taken. Older releases leave the quantifier out."""
_HEAD = ("---- MODULE Watched ----", "EXTENDS {module}", "Watch ==")


def applies_to(check: Check) -> bool:
    """A simulation is exempt, because a sample cannot show that something never happens."""
    return check.kind == "model" and not check.traces and check.name not in ABOUT_TLC


def is_of_mooncake_store(config: cfg.Cfg) -> bool:
    """Whether a configuration is one of the main model. The smaller models have their own actions and witnesses."""
    return "Prompts" in config.constants


def unbroken(model: Check, checks: Iterable[Check]) -> list[str]:
    """The properties of a model that no mutant breaks within its bounds."""
    mutants = [check for check in checks if check.kind in ("mutant", "borrowed") and check.base == model.name]
    broken = {mutant.property for mutant in mutants if manifest.mistake(mutant) == mutant.constants}
    config = model.config()
    return [name for name in (*config.invariants, *config.properties) if name not in broken | UNCONDITIONAL]


def run(model: Check, checks: Iterable[Check], *, timeout_s: float, short: bool) -> tlc.Run:
    """Check a model, and note in `Run.vacuous` what the rule finds."""
    config, properties = model.config(), unbroken(model, checks)
    has_witnesses = "Witnesses" if is_of_mooncake_store(config) else model.module
    witnesses = [name for name in properties if f"Witness_{name}" in module.known(has_witnesses)]

    def watch(root: str, watched: cfg.Cfg) -> tlc.Run:
        if witnesses:
            watched = watched.changed({}, invariants=(*watched.invariants, "Watch"))
        text = _watcher(f"{root}, Witnesses" if is_of_mooncake_store(config) else root, witnesses)
        return tlc.check("Watched", watched.text(), text=text, coverage=True, timeout_s=timeout_s, short=short)

    if model.unmapped:
        # TLC takes any step with its mapping for one action without a name, so the coverage needs a run of its own.
        result = tlc.check(model.module, config.text(), timeout_s=timeout_s, short=short)
        if result.result != "pass":
            return result
        covered = watch(model.unmapped, config.changed({}, specification="Spec", invariants=(), properties=()))
        result.seconds += covered.seconds
    else:
        result = covered = watch(model.module, config)
    if covered.result != "pass":
        return covered
    idle = list(idle_actions(config, covered.taken))
    unreached = _unreached(witnesses, covered.output)
    result.vacuous = [
        *(f"{action} is switched on, but never taken" for action in idle if action not in model.ruled_out),
        *(f"{action} is under ruled_out, but is taken or off" for action in model.ruled_out if action not in idle),
        *(f"{name} has no mutant in these bounds, and no Witness_{name}" for name in properties if name not in witnesses),
        *(f"{name} cannot fail, because Witness_{name} is never true" for name in unreached),
    ]  # fmt: skip
    return result


def idle_actions(config: cfg.Cfg, taken: dict[str, int]) -> Iterator[str]:
    """The actions that are switched on and were never taken. `taken` is TLC's coverage."""
    for shown, count in taken.items():
        action = config.replaced.get(shown, shown)
        if count == 0 and not _LIST_OF_ACTIONS.fullmatch(action) and is_switched_on(action, config):
            yield action


def is_switched_on(action: str, config: cfg.Cfg) -> bool:
    """Whether the configuration allows the action, and has the feature that the action belongs to."""
    if config.constants.get(action) == configurations.OFF:
        return False
    feature = configurations.manifest()["needs"].get(action) if is_of_mooncake_store(config) else None
    return feature is None or config.constants.get(feature, "") not in SWITCHED_OFF


def _watcher(root: str, witnesses: list[str]) -> str:
    """A module whose invariant is always true. Each witness is followed by a line that TLC evaluates only if it holds.

    The coverage omits the parts of a formula if all have the same count. So the line has a part that is evaluated twice,
    which keeps it there even if its witness is true in every state.
    """
    head = _HEAD if witnesses else _HEAD[:-1]
    watches = [f"  /\\ Witness_{name} =>\n       \\A twice \\in BOOLEAN : twice = twice" for name in witnesses]
    return "\n".join([*head, *watches, "====\n"]).format(module=root)


def _unreached(witnesses: list[str], output: str) -> list[str]:
    """The witnesses of `_watcher` whose second line is not in TLC's coverage."""
    found = re.findall(r"line (\d+), col \d+ to line \1, col \d+ of module Watched: [1-9]", output)
    evaluated = set(map(int, found))
    return [name for number, name in enumerate(witnesses, 1) if len(_HEAD) + 2 * number not in evaluated]
