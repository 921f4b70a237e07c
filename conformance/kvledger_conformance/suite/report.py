"""A run as JSON and as one page of Markdown: a table property × result, then each finding's story."""

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

from kvledger_conformance.properties import PROPERTIES, remedy
from kvledger_conformance.suite.result import Finding, Result, shortest


def write_json(result: Result, path: Path) -> None:
    """Write the run as plain values. `properties` has true, false, or null for a property that is not checked."""
    values = {
        "target": result.target,
        "connector": result.connector,
        "command": result.command,
        "not_checked": result.not_checked,
        "why_not_checked": result.why_not_checked,
        "control": result.control,
        "errors": result.errors,
        "replaced": result.replaced,
        "vllm": result.vllm,
        "profile": result.profile,
        "seconds": result.seconds,
        "scenarios": result.scenarios,
        "scenarios_not_checked": result.scenarios_not_checked,
        "machines": result.machines,
        "vllm_bugs": result.vllm_bugs,
        "properties": {name: None if name in result.not_checked else name not in result.broken for name in PROPERTIES},
        "verdicts": {name: result.verdict(name) for name in PROPERTIES},
        "violations": [
            {**asdict(f), "steps": len(f.script), "remedy": remedy(f.property, f.shape)} for f in result.findings
        ],
    }
    path.write_text(json.dumps(values, indent=1) + "\n")


def remedy_line(finding: Finding) -> str:
    """What stands under a finding's story."""
    return f"Remedy: {remedy(finding.property, finding.shape)}"


def table(head: list[str], rows: list[list[Any]]) -> list[str]:
    """Lines of a Markdown table."""
    lines = ["| " + " | ".join(head) + " |", "|" + " --- |" * len(head)]
    return lines + ["| " + " | ".join(str(cell).replace("|", "\\|") for cell in row) + " |" for row in rows]


def verdict_lines(result: Result) -> list[str]:
    """The end of a run's output: each property with its verdict."""
    lines = [f"{name:28}{result.verdict(name):13}{result.reason(name)}".rstrip() for name in PROPERTIES]
    return lines + _remarks(result)


def _remarks(result: Result) -> list[str]:
    replaced = [f"Replaced for this run: {', '.join(result.replaced)}."] if result.replaced else []
    of_vllm: dict[str, list[str]] = {}
    for one in result.vllm_bugs:
        of_vllm.setdefault(one["why"], []).append(one["found_by"])
    bugs = [f"Not counted ({', '.join(places)}): {why}." for why, places in of_vllm.items()]
    return [*replaced, *bugs, *result.hints, *result.errors]


def markdown(result: Result) -> str:
    """One page."""
    best = shortest(result.findings)
    runs = sum(m["runs"] for m in result.machines)
    actions = sum(m["actions"] for m in result.machines)
    summary = (
        f"Profile {result.profile}: {len(result.scenarios)} scenarios, {runs} machine runs, {actions} actions, "
        f"{result.seconds:g} s. Written by `python -m kvledger_conformance`."
    )
    cells = {
        name: "**broken**" if name in best else f"{result.verdict(name)}: {result.reason(name)}" for name in PROPERTIES
    }
    properties = [[f"`{name}`", cells[name], sentence] for name, sentence in PROPERTIES.items()]
    scenarios = [
        [s["name"], s["source"], "holds" if s["broke"] is None else f"`{s['broke']}`"] for s in result.scenarios
    ]
    scenarios += [[s["name"], s["source"], f"not checked: {s['why']}"] for s in result.scenarios_not_checked]
    lines = [
        f"# Conformance: {result.target}, vLLM {result.vllm}",
        "",
        summary,
        f"Control: {result.control}.",
        *_remarks(result),
        "",
    ]
    lines += table(["property", "verdict", "what it says"], properties)
    lines += ["", *table(["scenario", "from", "result"], scenarios)]
    if best:
        lines += ["", "## Shortest trace per broken property"]
    for name, finding in best.items():
        source = f" ({finding.source})" if finding.source else ""
        past = f" Looking past: {', '.join(finding.past)}." if finding.past else ""
        lines += ["", f"### `{name}`", "", f"{finding.found_by}{source}.{past}", "", "```", finding.story, "```"]
        lines += ["", remedy_line(finding)]
    return "\n".join(lines) + "\n"


def matrix(results: list[dict[str, Any]]) -> str:
    """Property × target, from JSON results: the number of actions of the shortest trace that breaks it, or a dash."""
    heads = [f"{r['target']}, vLLM {r['vllm']}" for r in results]

    def steps(result: dict[str, Any], name: str) -> str:
        found = [v["steps"] for v in result["violations"] if v["property"] == name]
        return (
            f"**broken** ({min(found)})" if found else "not checked" if name in result.get("not_checked", ()) else "–"
        )

    def end(result: dict[str, Any], name: str) -> str:
        found = next((s for s in result["scenarios"] if s["name"] == name), None)
        return "not checked" if found is None else f"`{found['broke']}`" if found["broke"] else "holds"

    sources = {s["name"]: s["source"] for r in results for s in r["scenarios"]}
    lines = table(["property", *heads], [[f"`{name}`", *(steps(r, name) for r in results)] for name in PROPERTIES])
    lines += [
        "",
        *table(["scenario", "from", *heads], [[n, f, *(end(r, n) for r in results)] for n, f in sources.items()]),
    ]
    return "\n".join(lines) + "\n"
