"""One run on one target: scenarios, then state machines; every violation shrunk, told and kept."""

import dataclasses
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from kvledger_conformance.engine import compat
from kvledger_conformance.properties import PROPERTIES, Violation
from kvledger_conformance.suite import machines, shrinking, targets, verdicts
from kvledger_conformance.suite.driver import Script, driving
from kvledger_conformance.suite.scenarios import SCENARIOS, Scenario

FINDINGS_PER_MACHINE = 4
NEED_MOONCAKE = ("faults", "late", "damage")
"""Machines whose actions exist only on the simulated store."""
SHRINK_S = 15.0
SCENARIO_SHRINK_S = 6.0
"""Scenarios are short already."""


@dataclass
class Finding:
    """A broken property: where it was found, and the shortest script known to break it."""

    property: str
    found_by: str
    source: str
    what: str
    story: str
    script: Script
    shape: dict[str, Any]
    past: list[str]
    timeline: dict[str, Any]


@dataclass
class Result:
    """Everything that one run did."""

    target: str
    vllm: str
    profile: str
    scenarios: list[dict[str, Any]] = field(default_factory=list)
    """Those that hold or broke a property."""
    machines: list[dict[str, Any]] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    seconds: float = 0.0
    connector: str = ""
    command: str = ""
    """Repeats the run."""
    not_checked: list[str] = field(default_factory=list)
    """Properties that are not broken, and for which no scenario holds."""
    why_not_checked: dict[str, str] = field(default_factory=dict)
    scenarios_not_checked: list[dict[str, Any]] = field(default_factory=list)
    control: str = ""
    errors: list[str] = field(default_factory=list)
    """Of the suite itself."""
    replaced: list[str] = field(default_factory=list)
    """Parts of the connector that the target has replaced."""

    @property
    def broken(self) -> set[str]:
        """Names of the broken properties."""
        return {f.property for f in self.findings}

    def verdict(self, name: str) -> str:
        """Of a property: holds, broken or not checked."""
        if name in self.broken:
            return verdicts.BROKEN
        return verdicts.NOT_CHECKED if name in self.not_checked else verdicts.HOLDS

    def reason(self, name: str) -> str:
        """Why a property is not checked, or how many scenarios stand behind its "holds"."""
        if self.verdict(name) != verdicts.HOLDS:
            return self.why_not_checked.get(name, "")
        own = [one for one in (*self.scenarios, *self.scenarios_not_checked) if one["looks_for"] == name]
        return f"{sum(one.get('broke', '') is None for one in own)} of its {len(own)} scenarios"


Say = Callable[[str], None]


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
) -> Result:
    """The control, the scenarios and the chosen machines against one target.

    `seconds` bounds the machines together; `depth`: steps in
    flight, for the machines and for scenarios that do not ask for more; `windows`: machines have models with sliding
    windows; `shrink`: findings are shortened."""
    begin = time.monotonic()
    name = target.name + (f", {depth} steps in flight" if depth > 1 else "") + (", windows" if windows else "")
    result = Result(name, compat.VLLM_VERSION, profile, connector=target.name)
    control = verdicts.control(target)
    target, result.control, result.replaced = control.target, str(control.verdict), list(control.replaced)
    of_one = _Run(target, profile, reuse_ids, depth, result, say, shrink)
    of_one.tell("control   store, forget, load", control.verdict)
    if control.verdict.violation is not None:
        of_one.keep(control.verdict.violation, "control", "", verdicts.CONTROL_PAST, 0.0)
    if control.verdict.holds:
        for scenario in SCENARIOS:
            of_one.scenario(scenario)
        left_out = (*([] if target.damages else ["damage"]), *([] if target.uses_store else NEED_MOONCAKE))
        of_one.machines([m for m in chosen if m not in left_out], machines.shapes_of(depth, windows=windows), seconds)
    result.seconds = round(time.monotonic() - begin, 1)
    reasons = {name: _why_not_checked(name, result) for name in PROPERTIES if name not in result.broken}
    result.why_not_checked = {name: why for name, why in reasons.items() if why}
    result.not_checked = list(result.why_not_checked)
    return result


def _why_not_checked(name: str, result: Result) -> str:
    """Empty if a scenario for the property holds."""
    if result.control != verdicts.HOLDS:
        return "the control brought no right hit back"
    ran = [one["broke"] for one in result.scenarios if one["looks_for"] == name]
    if None in ran:
        return ""
    reasons = [f"its scenario broke {other} first" for other in ran]
    reasons += [one["why"] for one in result.scenarios_not_checked if one["looks_for"] == name]
    return "; ".join(list(dict.fromkeys(reasons))[:2]) or "no scenario for it ran"


@dataclass(frozen=True)
class _Run:
    target: targets.Target
    profile: str
    reuse_ids: str
    depth: int
    result: Result
    say: Say
    shrink: bool

    def tell(self, what: str, verdict: verdicts.Verdict) -> None:
        self.say(f"{what}: {verdict}")
        if verdict.is_error:
            self.result.errors.append(f"{' '.join(what.split())}: {verdict.why}")

    def scenario(self, scenario: Scenario) -> None:
        verdict = verdicts.judge(self.target, scenario, depth=self.depth, reuse_ids=self.reuse_ids)
        self.tell(f"scenario  {scenario.name}", verdict)
        facts, violation = (
            {"name": scenario.name, "source": scenario.source, "looks_for": scenario.breaks},
            verdict.violation,
        )
        if verdict.why:
            self.result.scenarios_not_checked.append(facts | {"why": verdict.why})
            return
        self.result.scenarios.append(facts | {"broke": None if violation is None else violation.name})
        if violation is not None:
            self.keep(violation, f"scenario: {scenario.name}", scenario.source, scenario.past, SCENARIO_SHRINK_S)

    def machines(self, chosen: list[str], wanted: tuple[compat.Shape, ...], seconds: float | None) -> None:
        shapes = tuple(shape for shape in wanted if chosen and self._starts(shape))
        begin = time.monotonic()
        for number, name in enumerate(chosen if shapes else ()):
            left = None if seconds is None else (seconds - (time.monotonic() - begin)) / (len(chosen) - number)
            try:
                self._machine(name, shapes, left)
            except Exception as error:  # noqa: BLE001 - `failed` says whose it is
                self.tell(f"machine   {name}", verdicts.failed(error))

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
            if violation is None:
                return
            self.keep(violation, f"machine: {name}", "", past)
            if violation.name == "engine-alive":
                return  # an engine that died has nothing behind it
            past |= {violation.name}

    def keep(
        self, violation: Violation, found_by: str, source: str, past: frozenset[str], budget_s: float = SHRINK_S
    ) -> None:
        """Note a finding, with the shortest script that leads there."""
        script, found, shape = violation.script, violation, violation.shape
        try:
            if self.shrink and budget_s:
                script, found = shrinking.shrink(
                    self.target, shape, script, violation.name, past=past, budget_s=budget_s
                )
        except ValueError as error:
            found.story += f"\n  ({error})"
        where, how = (found_by, source), (dataclasses.asdict(shape), sorted(past))
        self.result.findings.append(
            Finding(violation.name, *where, found.what, found.story, script, *how, found.timeline)
        )
