"""A run as JUnit XML: one test case for the control, for each scenario and for each machine."""

import re
from pathlib import Path
from xml.etree import ElementTree

from kvledger_conformance.suite import prose, report, verdicts
from kvledger_conformance.suite.result import HOLDS, Finding, Result, shortest

NOT_XML = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""A connector's error may contain any character."""


def write(result: Result, path: Path) -> None:
    """Known failures, and scenarios that checked nothing, count as skipped."""
    suite = ElementTree.Element("testsuite", name=f"{result.target} on vLLM {result.vllm}", time=str(result.seconds))
    _control(suite, result)
    for one in result.scenarios:
        case = _case(suite, "scenarios", one["id"])
        for finding in (finding for finding in result.findings if finding.scenario == one["id"]):
            _found(case, finding)
    for one in result.scenarios_not_checked:
        is_error = one["why"].startswith(verdicts.SUITE_ERROR)
        _mark(_case(suite, "scenarios", one["id"]), "error" if is_error else "skipped", one["why"])
    _machines(suite, result)
    suite.set("tests", str(len(suite)))
    for total, tag in (("failures", "failure"), ("errors", "error"), ("skipped", "skipped")):
        suite.set(total, str(len(suite.findall(f"testcase/{tag}"))))
    root = ElementTree.Element("testsuites")
    root.append(suite)
    ElementTree.indent(root)
    ElementTree.ElementTree(root).write(path, encoding="utf-8", xml_declaration=True)


def _control(suite: ElementTree.Element, result: Result) -> None:
    case = _case(suite, "control", "store, forget, load")
    if result.control != HOLDS:
        stories = [_story(finding) for finding in result.findings]
        _mark(case, "failure" if stories else "error", result.control, "\n".join(stories))


def _machines(suite: ElementTree.Element, result: Result) -> None:
    for search in result.machines:
        case = _case(suite, "machines", search["machine"])
        for finding in shortest(f for f in result.findings if f.machine == search["machine"]).values():
            _found(case, finding)
    for error in (error for error in result.errors if error.startswith("machine")):
        _mark(_case(suite, "machines", error.partition(":")[0]), "error", error)


def _case(suite: ElementTree.Element, kind: str, name: str) -> ElementTree.Element:
    return ElementTree.SubElement(suite, "testcase", classname=f"kvledger-conformance.{kind}", name=name)


def _found(case: ElementTree.Element, finding: Finding) -> None:
    message, text = f"{finding.property}: {finding.what}", f"{prose.told(finding.script)}\n\n{_story(finding)}"
    if finding.known:
        _mark(case, "skipped", f"a known failure: {message}", text)
    else:
        _mark(case, "failure", message, text)


def _story(finding: Finding) -> str:
    return f"{finding.story}\n\n{report.remedy_line(finding)}"


def _mark(case: ElementTree.Element, tag: str, message: str, text: str = "") -> None:
    ElementTree.SubElement(case, tag, message=NOT_XML.sub("?", message)).text = NOT_XML.sub("?", text)
