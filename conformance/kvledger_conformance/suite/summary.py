"""The end of a run on the screen: the shortest story and the remedy of each broken property, the verdicts, and a last line."""

import shutil
import textwrap
from collections.abc import Collection

from kvledger_conformance.properties import PROPERTIES
from kvledger_conformance.suite import prose, report
from kvledger_conformance.suite.result import HOLDS, Finding, Result, shortest

WIDEST = 120
NEEDS_CHECKSUM = (
    "wrong-objects-refused needs a checksum. If the connector is meant to trust its store, use --damage none."
)
REUSED_ID = "A story uses a request id twice. vLLM makes ids unique by default; to rely on that, use --reuse-ids never."
EXAMPLE = (
    "A connector that keeps every property, with the reason for each rule: kvledger_conformance/connectors/files.py"
)


def stories(result: Result) -> list[str]:
    """The shortest new finding of each property, with all that the suite has seen."""
    return [f"\n{_heading(one)}\n{one.story}\n{_wrapped(report.remedy_line(one), '  ')}" for one in _new(result)]


def lines(result: Result, known: Collection[str], *, with_stories: bool) -> list[str]:
    found = [line for finding in _new(result) for line in _in_brief(finding)] if with_stories else []
    table = report.verdict_lines(result)
    remarks = [*table[len(PROPERTIES) :], *_remarks(result, known)]
    parts = (found, table[: len(PROPERTIES)], [*remarks, _counts(result), _last_line(result)])
    return [line for part in parts if part for line in ("", *part)]


def _new(result: Result) -> list[Finding]:
    return list(shortest(finding for finding in result.findings if not finding.known).values())


def _heading(finding: Finding) -> str:
    place = f"scenario {finding.scenario}" if finding.scenario else finding.found_by.replace(":", "")
    return f"--- {finding.property}: {', '.join([place, *prose.traits(finding.shape)])}"


def _in_brief(finding: Finding) -> list[str]:
    breach = f"=> {finding.property}: {finding.what}"
    return [_heading(finding), *map(_wrapped, (prose.told(finding.script), breach, report.remedy_line(finding)))]


def _wrapped(text: str, indent: str = "    ") -> str:
    width = min(WIDEST, shutil.get_terminal_size((WIDEST, 0)).columns)
    return textwrap.fill(text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)


def _remarks(result: Result, known: Collection[str]) -> list[str]:
    remarks = [NEEDS_CHECKSUM] if "wrong-objects-refused" in result.broken else []
    if any(map(_reuses_an_id, _new(result))):
        remarks.append(REUSED_ID)
    if result.control != HOLDS:
        remarks.append(f"The control (store a prompt, and load it again) has failed: {result.control}")
    passing = {one[key] for one in result.scenarios if one["broke"] is None for key in ("id", "name")}
    if mended := sorted(passing.intersection(known)):
        remarks.append(f"These known failures hold now, so remove them from the file: {', '.join(mended)}.")
    if any(not finding.shape.get("prefill_engine") for finding in _new(result)):
        remarks.append(EXAMPLE)
    return remarks


def _reuses_an_id(finding: Finding) -> bool:
    names = [action["name"] for action in finding.script if action["do"] in ("add", "follow")]
    return finding.shape["reuse_ids"] != "never" and len(set(names)) < len(names)


def _counts(result: Result) -> str:
    broken = sum(one["broke"] is not None for one in result.scenarios)
    known = sum(finding.known for finding in result.findings if finding.scenario)
    counts = f"{len(result.scenarios) - broken} hold, {broken} broken" + (f" ({known} known)" if known else "")
    return f"Scenarios: {counts}, {len(result.scenarios_not_checked)} not checked. The log has each verdict and its reason."


def _last_line(result: Result) -> str:
    broken = ", ".join(sorted(result.broken)) or "none"
    counts = f"{len(result.broken)} of {len(PROPERTIES)} properties broken: {broken}"
    return f"{result.connector} on vLLM {result.vllm}: {counts}; {len(result.not_checked)} not checked"
