"""One run on one target: scenarios, then state machines; every violation told and kept, and one for each property shrunk."""

import dataclasses
import random
import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from kvledger_conformance.engine import compat
from kvledger_conformance.properties import PROPERTIES, WRONG_KV, Violation
from kvledger_conformance.suite import hazards, machines, shrinking, targets, verdicts
from kvledger_conformance.suite.result import HOLDS, Finding, Result, shortest
from kvledger_conformance.suite.scenarios import PAIR_SCENARIOS, SCENARIOS, Scenario
from kvledger_conformance.suite.shapes import Limits
from kvledger_conformance.suite.verbs import NO_MOONCAKE

ROUNDS = {"dev": 48, "ci": 200, "nightly": 2000}
"""By profile. In a round, each machine makes one run; a slow or narrow one skips rounds."""
MARKS = 20
FINDINGS_OF_A_KIND = 8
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
    seed: int | None = None,
    depth: int | None = None,
    windows: bool = False,
    shrink: bool = True,
    scenarios: Sequence[Scenario] | None = None,
    known: Collection[str] = (),
    progress: Progress = lambda _stage, _mark, _done, _total: None,
    on_finding: Callable[[Finding], None] = lambda _finding: None,
) -> Result:
    """The control, the scenarios and the chosen machines against one target.

    `seconds`: how long the machines search, together; `seed`: of their first round; `depth`: steps in flight, for the
    machines and for scenarios that do not ask for more; `windows`: machines draw only models with sliding windows or
    state; `shrink`: the shortest finding of each property is shortened; `known`: see `known.py`."""
    begin, limits, depth = time.monotonic(), Limits(reuse_ids, depth, windows), depth or 1
    name = target.name + (f", {depth} steps in flight" if depth > 1 else "") + (", windows" if windows else "")
    result = Result(name, compat.VLLM_VERSION, profile, connector=target.name)
    control = verdicts.control(target)
    target, result.control, result.replaced = control.target, str(control.verdict), list(control.replaced)
    of_one = _Run(target, reuse_ids, depth, result, say, progress, known, on_finding)
    of_one.tell("control   store, forget, load", control.verdict)
    if control.verdict.violation is not None:
        of_one.keep(control.verdict.violation, "control", verdicts.CONTROL_PAST)
    if control.verdict.holds:
        of_one.scenarios((PAIR_SCENARIOS if target.pair else SCENARIOS) if scenarios is None else scenarios)
        searches = [machines.Search(name, target, limits) for name in chosen if machines.MACHINES[name].suits(target)]
        of_one.search(searches, _seeds(profile, seed, seconds), seconds)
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


def _seeds(profile: str, first: int | None, seconds: float | None) -> range:
    """One for each round of the machines. With `seconds`, the time ends the search instead."""
    if first is None:
        first = random.randrange(1 << 30) if profile == "nightly" else 0
    return range(first, first + (ROUNDS[profile] if seconds is None else 1 << 30))


def _kind(violation: Violation) -> tuple[str, str]:
    """A violation without its numbers, which differ from run to run."""
    return violation.name, re.sub(r"[\d\[\], ]+", " ", violation.what)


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
    reuse_ids: str
    depth: int
    result: Result
    say: Say
    progress: Progress
    known: Collection[str]
    on_finding: Callable[[Finding], None]
    kinds: Counter[tuple[str, str]] = field(default_factory=Counter)
    """How often the machines have found each `_kind`."""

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

    def search(self, searches: list[machines.Search], seeds: range, seconds: float | None) -> None:
        """The machines take turns, so each gets its share of the time. They go on after a finding."""
        begin, spent = time.monotonic(), dict.fromkeys((search.name for search in searches), 0.0)
        failed: set[str] = set()
        marks = min(MARKS, len(seeds))
        done, before = 0, len(self.result.findings)
        for number, seed in enumerate(seeds if searches else (), 1):
            for search in searches:
                started = time.monotonic()
                is_over = seconds is not None and started - begin > seconds and search.tally.runs
                if (number - 1) % machines.MACHINES[search.name].every or search.name in failed or is_over:
                    continue
                try:
                    self._machine(search, seed)
                except Exception as error:  # noqa: BLE001 - `failed` says whose it is
                    self.tell(f"machine   {search.name}, seed {seed}", verdicts.failed(error))
                    failed.add(search.name)
                spent[search.name] += time.monotonic() - started
            share = max(number / len(seeds), 0 if seconds is None else (time.monotonic() - begin) / max(seconds, 1e-9))
            while done < min(marks, int(share * marks)):
                found, before, done = self.result.findings[before:], len(self.result.findings), done + 1
                mark = "." if not found else "x" if all(finding.known for finding in found) else "F"
                self.progress("machines", mark, done, marks)
            if share >= 1:
                break
        for search in searches:
            self._note_search(search, spent[search.name])

    def _machine(self, search: machines.Search, seed: int) -> None:
        """One run. If it breaks a property, it is repeated once, to see what lies behind that property."""
        past: frozenset[str] = frozenset()
        while len(past) < 2 and (violation := search.run(seed, past)):
            found_by = f"machine: {search.name}, seed {seed}" + "".join(f", past {name}" for name in past)
            self.say(f"{found_by.replace(':', '  ', 1)}: {violation}")
            self.kinds[kind := _kind(violation)] += 1
            if self.kinds[kind] <= FINDINGS_OF_A_KIND:
                self.keep(violation, found_by, past, machine=search.name)
            if violation.name in ("engine-alive", "goes-idle"):
                return  # such an engine has nothing behind it
            past |= {violation.name}

    def _note_search(self, search: machines.Search, seconds: float) -> None:
        name, tally = search.name, search.tally
        broke = next((f.property for f in self.result.findings if f.machine == name), None)
        self.result.machines.append(
            {
                "machine": name,
                "runs": tally.runs,
                "actions": tally.actions.total(),
                "by_action": dict(sorted(tally.actions.items())),
                "refused": tally.impossible.total(),
                "seen": dict(tally.seen),
                "left_out": dict(tally.left_out),
                "seconds": round(seconds, 1),
                "broke": broke,
            }
        )
        self.say(f"machine   {name}: {tally.runs} runs, {tally.actions.total()} actions, {seconds:.1f} s")
        for why, count in tally.left_out.items():
            self.say(f"machine   {name}: {count} engine(s) left out: {why}")
        for one in {one.vllm_bug: one for one in tally.of_vllm}.values():
            self._note_vllms(one, f"machine {name}")

    def keep(
        self,
        violation: Violation,
        found_by: str,
        past: frozenset[str],
        scenario: Scenario | None = None,
        *,
        machine: str = "",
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
            machine=machine,
        )
        self.result.findings.append(finding)
        self.on_finding(finding)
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
                    plain_engine=not finding.scenario,
                )
                finding.shape = dataclasses.asdict(found.shape)
                finding.what, finding.story, finding.timeline = found.what, found.story, found.timeline
            except ValueError as error:
                finding.story += f"\n  ({error})"
            self.progress("shortening", ".", number, len(chosen))
