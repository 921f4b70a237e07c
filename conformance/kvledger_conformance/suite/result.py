"""The result of a run: its findings, and a verdict for each property. Reading one needs no vLLM."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

HOLDS, BROKEN, NOT_CHECKED = "holds", "broken", "not checked"


@dataclass
class Finding:
    """A broken property: where it was found, and the shortest script known to break it."""

    property: str
    found_by: str
    source: str
    what: str
    story: str
    script: list[dict[str, Any]]
    shape: dict[str, Any]
    past: list[str]
    timeline: dict[str, Any]
    scenario: str = ""
    """The id of the scenario that found it."""
    known: bool = False
    """Whether the user has listed it as a known failure."""
    machine: str = ""
    """The name of the machine that found it."""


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
    vllm_bugs: list[dict[str, Any]] = field(default_factory=list)
    """Breaches that are vLLM's fault. They count for no property."""
    hints: list[str] = field(default_factory=list)

    @property
    def broken(self) -> set[str]:
        """Names of the broken properties."""
        return {f.property for f in self.findings}

    def verdict(self, name: str) -> str:
        """Of a property: holds, broken or not checked."""
        if name in self.broken:
            return BROKEN
        return NOT_CHECKED if name in self.not_checked else HOLDS

    def reason(self, name: str) -> str:
        """Why a property is not checked, or how many scenarios stand behind its "holds"."""
        if self.verdict(name) != HOLDS:
            return self.why_not_checked.get(name, "")
        own = [one for one in (*self.scenarios, *self.scenarios_not_checked) if one["hazard"] == name]
        return f"{sum(one.get('broke', '') is None for one in own)} of its {len(own)} scenarios"


def shortest(findings: Iterable[Finding]) -> dict[str, Finding]:
    """The shortest finding per property."""
    best: dict[str, Finding] = {}
    for finding in findings:
        known = best.get(finding.property)
        if known is None or len(finding.script) < len(known.script):
            best[finding.property] = finding
    return best
