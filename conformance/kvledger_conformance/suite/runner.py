"""One run on one target: scenarios, then state machines; every violation told and kept, and one for each property shrunk."""

import dataclasses
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from kvledger_conformance.engine import compat
from kvledger_conformance.properties import PROPERTIES, WRONG_KV, Violation
from kvledger_conformance.suite import hazards, machines, shrinking, targets, verdicts
from kvledger_conformance.suite.driver import NO_MOONCAKE, driving
from kvledger_conformance.suite.result import HOLDS, Finding, Result, shortest
from kvledger_conformance.suite.scenarios import SCENARIOS, Scenario

FINDINGS_PER_MACHINE = 4
NEED_MOONCAKE = ("late", "damage")
"""Machines whose actions exist only on the simulated store."""
SHRINK_S = 15.0
SCENARIO_SHRINK_S = 2.0
"""Scenarios are short already."""


Say = Callable[[str], None]
Progress = Callable[[str, str, int, int], None]
"""Hears of each piece of work: its stage, a mark for its result, and how many of the stage's pieces are done and exist."""


def run(
    target: targets.Target,
    profile: str,
    *,
    say: Say = lambda _line: None,
    chosen: tuple[str, ...] = tuple(machines.MACHINES),
    reuse_ids: str = "at once",
    seconds: float | None = None,
    depth: int = 1,
    windows: bool = False,
    shrink: bool = True,
    scenarios: Sequence[Scenario] | None = None,
    known: Collection[str] = (),
    progress: Progress = lambda _stage, _mark, _done, _total: None,
) -> Result:
    """The control, the scenarios and the chosen machines against one target.

    `seconds` bounds the machines together; `depth`: steps in
    flight, for the machines and for scenarios that do not ask for more; `windows`: machines have models with sliding
    windows; `shrink`: the shortest finding of each property is shortened; `known`: see `known.py`."""
    begin = time.monotonic()
    name = target.name + (f", {depth} steps in flight" if depth > 1 else "") + (", windows" if windows else "")
    result = Result(name, compat.VLLM_VERSION, profile, connector=target.name)
    control = verdicts.control(target)
    target, result.control, result.replaced = control.target, str(control.verdict), list(control.replaced)
    of_one = _Run(target, profile, reuse_ids, depth, result, say, progress, known)
    of_one.tell("control   store, forget, load", control.verdict)
    if control.verdict.violation is not None:
        of_one.keep(control.verdict.violation, "control", verdicts.CONTROL_PAST)
    if control.verdict.holds:
        of_one.scenarios(SCENARIOS if scenarios is None else scenarios)
        of_one.machines([m for m in chosen if _can_run(m, target)], machines.shapes_of(depth, windows=windows), seconds)
        if shrink:
            of_one.shorten()
    if not control.waits_for_forwards and any(map(_may_lack_an_event, shortest(result.findings).values())):
        result.hints += [verdicts.NO_EVENT] if target.late_forwards is not False else []
    result.seconds = round(time.monotonic() - begin, 1)
    reasons = {name: _why_not_checked(name, result) for name in PROPERTIES if name not in result.broken}
    if target.refine is None and control.verdict.holds:
        reasons["refines-the-model"] = hazards.NO_MODEL
    result.why_not_checked = {name: why for name, why in reasons.items() if why}
    result.not_checked = list(result.why_not_checked)
    return result


def _can_run(machine: str, target: targets.Target) -> bool:
    if machine == "damage" and not target.damages:
        return False
    if machine == "faults":
        return target.uses_store or target.intercepts
    return target.uses_store or machine not in NEED_MOONCAKE


def _may_lack_an_event(finding: Finding) -> bool:
    return finding.shape["depth"] > 1 and finding.property in (*WRONG_KV, "no-write-under-dma")


def _why_not_checked(name: str, result: Result) -> str:
    """The most common reason; empty if a scenario holds that has put the property in danger."""
    if result.control != HOLDS:
        return "the control brought no right hit back"
    ran = [one["broke"] for one in result.scenarios if one["hazard"] == name]
    if None in ran:
        return ""
    reasons = Counter(f"its scenario broke {other} first" for other in ran)
    reasons.update(one["why"] for one in result.scenarios_not_checked if one["hazard"] == name)
    if len(reasons) > 1:
        del reasons[NO_MOONCAKE]  # another reason says what the author can do
    return reasons.most_common(1)[0][0] if reasons else "no scenario for it ran"


@dataclass(frozen=True)
class _Run:
    target: targets.Target
    profile: str
    reuse_ids: str
    depth: int
    result: Result
    say: Say
    progress: Progress
    known: Collection[str]

    def tell(self, what: str, verdict: verdicts.Verdict) -> None:
        self.say(f"{what}: {verdict}")
        if verdict.is_error:
            self.result.errors.append(f"{' '.join(what.split())}: {verdict.why}")

    def scenarios(self, scenarios: Sequence[Scenario]) -> None:
        for number, scenario in enumerate(scenarios, 1):
            self.progress("scenarios", self._scenario(scenario), number, len(scenarios))

    def _scenario(self, scenario: Scenario) -> str:
        """Returns pytest's mark for the result."""
        verdict = verdicts.judge(self.target, scenario, depth=self.depth, reuse_ids=self.reuse_ids)
        self.tell(f"scenario  {scenario.id} ({scenario.name})", verdict)
        facts = {"id": scenario.id, "name": scenario.name, "source": scenario.source}
        facts |= {"looks_for": scenario.breaks, "hazard": scenario.endangers}
        if verdict.of_vllm is not None:
            self._note_vllms(verdict.of_vllm, scenario.id)
        if verdict.why:
            self.result.scenarios_not_checked.append(facts | {"why": verdict.why})
            return "E" if verdict.is_error else "s"
        violation = verdict.violation
        self.result.scenarios.append(facts | {"broke": None if violation is None else violation.name})
        if violation is None:
            return "."
        return "x" if self.keep(violation, f"scenario: {scenario.name}", scenario.past, scenario).known else "F"

    def _note_vllms(self, violation: Violation, found_by: str) -> None:
        facts = {"found_by": found_by, "property": violation.name, "why": verdicts.vllms_fault(violation)}
        self.result.vllm_bugs.append(facts | {"story": violation.story})

    def machines(self, chosen: list[str], wanted: tuple[compat.Shape, ...], seconds: float | None) -> None:
        shapes = tuple(shape for shape in wanted if chosen and self._starts(shape))
        begin = time.monotonic()
        for number, name in enumerate(chosen if shapes else ()):
            left = None if seconds is None else (seconds - (time.monotonic() - begin)) / (len(chosen) - number)
            before = len(self.result.findings)
            try:
                self._machine(name, shapes, left)
                found = self.result.findings[before:]
                mark = "." if not found else "x" if all(finding.known for finding in found) else "F"
            except Exception as error:  # noqa: BLE001 - `failed` says whose it is
                verdict = verdicts.failed(error)
                self.tell(f"machine   {name}", verdict)
                mark = "E" if verdict.is_error else "s"
            self.progress("machines", mark, number + 1, len(chosen))

    def _starts(self, shape: compat.Shape) -> bool:
        try:
            with driving(self.target, shape):
                return True
        except Exception as error:  # noqa: BLE001
            self.tell(f"machines  with {shape.ranks} rank(s) and {shape.num_blocks} blocks", verdicts.failed(error))
            return False

    def _machine(self, name: str, shapes: tuple[compat.Shape, ...], seconds: float | None) -> None:
        past: frozenset[str] = frozenset()
        deadline = None if seconds is None else time.monotonic() + seconds
        for _ in range(FINDINGS_PER_MACHINE):
            machine = machines.machine_for(name, self.target, past=past, shapes=shapes, reuse_ids=self.reuse_ids)
            begin = time.monotonic()
            violation = machines.run_machine(machine, self.profile, deadline=deadline)
            took, tally = time.monotonic() - begin, machine.tally
            self.result.machines.append(
                {
                    "machine": name,
                    "past": sorted(past),
                    "runs": tally.runs,
                    "actions": tally.actions.total(),
                    "by_action": dict(sorted(tally.actions.items())),
                    "refused": tally.impossible.total(),
                    "seen": dict(tally.seen),
                    "left_out": dict(tally.left_out),
                    "seconds": round(took, 1),
                    "broke": None if violation is None else violation.name,
                }
            )
            effort = f"{tally.runs} runs, {tally.actions.total()} actions, {took:.1f} s"
            self.say(f"machine   {name}: {effort}: {violation or 'nothing found'}")
            for why, count in tally.left_out.items():
                self.say(f"machine   {name}: {count} engine(s) left out: {why}")
            for one in {one.vllm_bug: one for one in tally.of_vllm}.values():
                self._note_vllms(one, f"machine {name}")
            if violation is None:
                return
            self.keep(violation, f"machine: {name}", past)
            if violation.name == "engine-alive":
                return  # an engine that died has nothing behind it
            past |= {violation.name}

    def keep(
        self, violation: Violation, found_by: str, past: frozenset[str], scenario: Scenario | None = None
    ) -> Finding:
        """Note a finding."""
        names = (violation.name, *((scenario.id, scenario.name) if scenario else ()))
        finding = Finding(
            property=violation.name,
            found_by=found_by,
            source=scenario.source if scenario else "",
            what=violation.what,
            story=violation.story,
            script=violation.script,
            shape=dataclasses.asdict(violation.shape),
            past=sorted(past),
            timeline=violation.timeline,
            scenario=scenario.id if scenario else "",
            known=any(name in self.known for name in names),
        )
        self.result.findings.append(finding)
        return finding

    def shorten(self) -> None:
        """Shrink the shortest new finding of each property. Each attempt builds an engine, so the others stay as they are."""
        chosen = shortest(finding for finding in self.result.findings if not finding.known).values()
        for number, finding in enumerate(chosen, 1):
            try:
                finding.script, found = shrinking.shrink(
                    self.target,
                    compat.Shape(**finding.shape),
                    finding.script,
                    finding.property,
                    past=frozenset(finding.past),
                    budget_s=SCENARIO_SHRINK_S if finding.scenario else SHRINK_S,
                )
                finding.what, finding.story, finding.timeline = found.what, found.story, found.timeline
            except ValueError as error:
                finding.story += f"\n  ({error})"
            self.progress("shortening", ".", number, len(chosen))
