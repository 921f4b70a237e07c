"""What a run may say about a connector: the control comes first, and a scenario counts only if it took effect."""

import dataclasses
from dataclasses import dataclass

from kvledger_conformance.engine.compat import Shape
from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.properties import Impossible, SuiteError, Violation
from kvledger_conformance.suite import blame
from kvledger_conformance.suite.driver import NO_CLOCK, Driver, Script, driving
from kvledger_conformance.suite.scenarios import Scenario
from kvledger_conformance.suite.targets import Target

HOLDS, BROKEN, NOT_CHECKED = "holds", "broken", "not checked"
CONTROL: Script = [
    {"do": "add", "name": "a", "blocks": "abc", "tail": 2, "tokens": 4},
    {"do": "finish"},
    {"do": "recall", "blocks": "abc", "tail": 2},
]
CONTROL_PAST = frozenset(
    {"blocks-held-during-dma", "no-write-under-dma", "references-exact", "one-completion-per-load"}
)
"""A connector that breaks these properties can still bring a hit. The scenarios look for them."""
ABOUT_LOADS = ("load-errors-complete", "one-completion-per-load", "bounded-retries", "computes-on-right-bytes")
ABOUT_SAVES = ("stored-bytes-right", "blocks-held-during-dma")


@dataclass(frozen=True, slots=True)
class Verdict:
    """What came of one script. With neither a `violation` nor a `why`, the script holds."""

    violation: Violation | None = None
    why: str = ""
    """Why the script checked nothing."""
    is_error: bool = False
    """Whether the reason is an error of the suite."""

    @property
    def holds(self) -> bool:
        return self.violation is None and not self.why

    def __str__(self) -> str:
        return str(self.violation or (f"{NOT_CHECKED}: {self.why}" if self.why else HOLDS))


def failed(error: Exception) -> Verdict:
    """The verdict of a script that did not get to its end."""
    if isinstance(error, Violation):
        return Verdict(error)
    if isinstance(error, Impossible):
        return Verdict(why=str(error))
    if isinstance(error, SuiteError) or blame.is_suites(error):
        what = str(error) if isinstance(error, SuiteError) else blame.told(error)
        return Verdict(why=f"an error of the suite: {what}", is_error=True)
    return Verdict(why=f"the connector does not start or end in this engine: {blame.told(error)}")


@dataclass(frozen=True, slots=True)
class Control:
    """Store, forget, load. No property holds for a connector that brings no hit back."""

    target: Target
    """With what the control has learnt about it."""
    verdict: Verdict
    replaced: tuple[str, ...] = ()


def control(target: Target) -> Control:
    """Run the control, and see how the connector works: whether it uses Mooncake and events, and what its objects hold."""
    unknown = dataclasses.replace(target, plain_objects=bool(target.plain_objects))
    try:
        with driving(unknown, Shape(), CONTROL_PAST) as driver:
            verdict, engine = _bring_a_hit(driver), driver.engine
        if verdict.holds and (engine.loaded.get("a") or _remembers(unknown)):
            verdict = Verdict(
                why="the store is not empty when an engine starts; give each engine its own, as in {folder}"
            )
    except Exception as error:  # noqa: BLE001 - `failed` says whose it is
        return Control(target, failed(error))
    if not verdict.holds:
        return Control(target, verdict, tuple(engine.replaced))
    seen = {
        "plain_objects": bool(engine.puts) and not engine.odd_objects,
        "late_forwards": any(rank.stream.has_events for rank in engine.ranks),
    }
    learnt = {name: value if getattr(target, name) is None else getattr(target, name) for name, value in seen.items()}
    known = dataclasses.replace(target, uses_store=target.uses_store and bool(engine.puts), **learnt)  # type: ignore[arg-type]
    return Control(known, verdict, tuple(engine.replaced))


def _remembers(target: Target) -> bool:
    """Whether the next engine finds what the control has stored. Each scenario would then meet the others' objects."""
    with driving(target, Shape(), CONTROL_PAST) as driver:
        driver.run(CONTROL[:2])
        return bool(driver.engine.loaded)


def _bring_a_hit(driver: Driver) -> Verdict:
    try:
        driver.run(CONTROL)
    except Violation as violation:
        if violation.name == "store-is-used" and driver.recalled:
            return Verdict()  # a part of the prompt is enough here
        if lacks := ", ".join(sorted(driver.world.lacks)):
            return failed(SuiteError(f"its Mooncake client has no {lacks}, and the control ends with {violation}"))
        return Verdict(violation)
    return Verdict()


def judge(target: Target, scenario: Scenario, *, depth: int = 1, reuse_ids: str = "at once") -> Verdict:
    """Run a scenario on a target that the control has returned, and read back what was stored."""
    shape = dataclasses.replace(scenario.shape, depth=max(depth, scenario.shape.depth), reuse_ids=reuse_ids)
    try:
        with driving(target, shape, scenario.past) as driver:
            try:
                driver.run(scenario.script)
                driver.end(read_back=True)
            except Violation as violation:
                verdict = Verdict(violation)
            else:
                verdict = Verdict(why=_without_effect(driver, scenario, target))
    except Exception as error:  # noqa: BLE001 - `failed` says whose it is
        return failed(error)
    return verdict


def _without_effect(driver: Driver, scenario: Scenario, target: Target) -> str:
    """What the scenario is about and did not happen; empty if all of it happened."""
    engine: Engine = driver.engine
    world, verbs = engine.world, {action["do"] for action in scenario.script}
    preempts = verbs & {"preempt", "until_preempted"} or any(action.get("running") for action in scenario.script)
    watched = target.uses_store or any(operation == "copy_in" for _, operation, _ in world.reached)
    needs = (  # whether the scenario needs it, whether it happened, and else the reason
        (verbs & {"hold", "silent"}, world.reached, "no transfer or copy arrived where the suite delays it"),
        (verbs & {"fault", "lose"}, driver.lost or any(t.fault for t in world.transfers), "no call met the fault"),
        ("damage" in verbs, world.damage_was_read, "the damaged object was not read"),
        (preempts, any(r.num_preemptions for _, r in engine.all_requests()), "no request was preempted"),
        ("new_weights" in verbs, engine.weights, "the reset was refused"),
        ("wait" in verbs, engine.follows_clock, NO_CLOCK),
        ("crash" in verbs, engine.plain_objects, "a dead engine cannot read its objects back"),
        ("shutdown" in verbs, world.closed_handles, "the connector closed no Mooncake client"),
        (
            scenario.shape.depth > 1,
            engine.late_forwards,
            "the connector records no CUDA event, so no forward was late (see late_forwards)",
        ),
        (scenario.breaks in ABOUT_LOADS, engine.attempts, "no load began"),
        (scenario.breaks in ABOUT_SAVES, engine.plain_objects or engine.attempts, "nothing came back from the store"),
        (
            scenario.breaks == "no-write-under-dma",
            watched,
            "the suite saw no transfer whose memory it could watch",
        ),
        (scenario.breaks == "refines-the-model", target.refine, "only kvledger has this model"),
    )
    return next((reason for needed, happened, reason in needs if needed and not happened), "")
