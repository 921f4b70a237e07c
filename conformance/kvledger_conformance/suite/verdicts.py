"""What a run may say about a connector: the control comes first, and a scenario counts only if it took effect."""

import dataclasses
from dataclasses import dataclass

from kvledger_conformance.engine import watch
from kvledger_conformance.engine.compat import VLLM_VERSION, Shape
from kvledger_conformance.properties import Impossible, SuiteError, Violation
from kvledger_conformance.suite import blame, hazards
from kvledger_conformance.suite.driver import driving
from kvledger_conformance.suite.recorder import Script
from kvledger_conformance.suite.result import HOLDS, NOT_CHECKED
from kvledger_conformance.suite.scenarios import Scenario
from kvledger_conformance.suite.targets import Target
from kvledger_conformance.suite.verbs import Driver

CONTROL: Script = [
    {"do": "add", "name": "a", "blocks": "abc", "tail": 2, "tokens": 4},
    {"do": "finish"},
    {"do": "recall", "blocks": "abc", "tail": 2},
]
CONTROL_PAST = frozenset(
    {"blocks-held-during-dma", "no-write-under-dma", "references-exact", "one-completion-per-load"}
)
"""A connector that breaks these properties can still bring a hit. The scenarios look for them."""
SUITE_ERROR = "an error of the suite"
NO_EVENT = (
    "The connector recorded no CUDA event and never synchronized. If it does so only for GPU tensors, "
    "give its target late_forwards=False."
)


@dataclass(frozen=True, slots=True)
class Verdict:
    """What came of one script. With neither a `violation` nor a `why`, the script holds."""

    violation: Violation | None = None
    why: str = ""
    """Why the script checked nothing."""
    is_error: bool = False
    """Whether the reason is an error of the suite."""
    of_vllm: Violation | None = None
    """A breach that ended the script, and is vLLM's fault."""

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
        return Verdict(why=f"{SUITE_ERROR}: {what}", is_error=True)
    return Verdict(why=f"the connector does not start or end in this engine: {blame.told(error)}")


@dataclass(frozen=True, slots=True)
class Control:
    """Store, forget, load; or, in a pair, one handover. No property holds for a connector that brings no hit back."""

    target: Target
    """With what the control has learnt about it."""
    verdict: Verdict
    replaced: tuple[str, ...] = ()
    waits_for_forwards: bool = False
    """Whether the connector has recorded a CUDA event, or synchronized."""


def control(target: Target) -> Control:
    """Run the control, and see how the connector works: whether it uses Mooncake, who copies, and what its objects hold."""
    unknown = dataclasses.replace(target, plain_objects=bool(target.plain_objects))
    try:
        with driving(unknown, Shape(), CONTROL_PAST) as driver:
            verdict, engine = _bring_a_hit(driver), driver.engine
        watch.share_threads()
        if verdict.holds and not target.pair and (engine.loaded.get("a") or _remembers(unknown)):
            verdict = Verdict(
                why="the store is not empty when an engine starts; give each engine its own, as in {folder}"
            )
    except Exception as error:  # noqa: BLE001 - `failed` says whose it is
        return Control(target, failed(error))
    if not verdict.holds:
        return Control(target, verdict, tuple(engine.replaced))
    has_stored = any(one.puts for one in driver.engines)
    seen = {
        "plain_objects": bool(engine.puts) and not engine.odd_objects and not target.pair,
        "copies_out": any(transfer.operation == "copy_out" for transfer in engine.world.transfers),
    }
    learnt = {name: value if getattr(target, name) is None else getattr(target, name) for name, value in seen.items()}
    learnt |= {"uses_store": target.uses_store and has_stored, "intercepts": bool(engine.world.intercepted)}
    known = dataclasses.replace(target, **learnt)  # type: ignore[arg-type]
    return Control(known, verdict, tuple(engine.replaced), any(rank.stream.has_events for rank in engine.ranks))


def _remembers(target: Target) -> bool:
    """Whether the next engine finds what the control has stored. Each scenario would then meet the others' objects."""
    with driving(target, Shape(), CONTROL_PAST) as driver:
        driver.run(CONTROL[:2])
        return bool(driver.engine.loaded)


def _bring_a_hit(driver: Driver) -> Verdict:
    try:
        driver.run(CONTROL if driver.engine.peer is None else CONTROL[:2])
        if not driver.engine.loaded:
            raise driver.told(
                Violation("store-is-used", "the decoder loads nothing of what the prefiller has computed")
            )
    except Violation as violation:
        if violation.name == "store-is-used" and driver.recalled:
            return Verdict()  # a part of the prompt is enough here
        if lacks := ", ".join(sorted(driver.world.lacks)):
            return failed(SuiteError(f"its Mooncake client has no {lacks}, and the control ends with {violation}"))
        return Verdict(violation)
    return Verdict()


def judge(target: Target, scenario: Scenario, *, depth: int = 1, reuse_ids: str = "at once") -> Verdict:
    """Run a scenario on a target that the control has returned, and read back what was stored."""
    verdict = _played(target, scenario, depth, reuse_ids)
    if verdict.violation is not None and target.excuses(verdict.violation):
        return Verdict(why=vllms_fault(verdict.violation), of_vllm=verdict.violation)
    if verdict.why and not verdict.is_error and scenario.breaks == "refines-the-model" and target.refine is None:
        return Verdict(why=hazards.NO_MODEL)
    return verdict


def vllms_fault(violation: Violation) -> str:
    return f"a known bug of vLLM {VLLM_VERSION}, not of the connector: {violation.vllm_bug}"


def _played(target: Target, scenario: Scenario, depth: int, reuse_ids: str) -> Verdict:
    shape = dataclasses.replace(scenario.shape, depth=max(depth, scenario.shape.depth), reuse_ids=reuse_ids)
    try:
        with driving(target, shape, scenario.past) as driver:
            try:
                driver.run(scenario.script)
                driver.end(read_back=True)
            except Violation as violation:
                verdict = Verdict(violation)
            else:
                verdict = Verdict(why=hazards.missing(driver, scenario))
    except Exception as error:  # noqa: BLE001 - `failed` says whose it is
        return failed(error)
    return verdict
