"""Pages about the model's side: tours, and the summary of everything that was run."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from kvledger_conformance.suite.report import table


def tours(rows: list[dict[str, Any]]) -> str:
    """A table of tours, with a line for all."""
    columns = ["states", "edges", "edges_covered", "steps", "refusals"]
    body = [[r["name"], *(r[c] for c in columns), r["failure"] or "none"] for r in rows]
    body.append(["all", *(sum(r[c] for r in rows) for c in columns), ""])
    return "\n".join(table(["slice", "states", "edges", "covered", "steps", "refusals", "divergences"], body)) + "\n"


Rows = Iterator[list[str]]


def summary(results: list[dict[str, Any]]) -> str:
    """One table over JSON results of any commands: what was run, and what came out."""
    rows = [row for result in results for known, tell in _TELLS.items() if known in result for row in tell(result)]
    return "\n".join(table(["what", "figures", "result"], rows)) + "\n"


def _models(result: dict[str, Any]) -> Rows:
    passed = [m for m in result["models"] if m["kind"] == "model"]
    reached = [m for m in result["models"] if m["kind"] == "reach"]
    mutants = result.get("mutants", [])
    states = sum(m["distinct_states"] for m in passed)
    good = "as expected" if result["ok"] else "NOT as expected"
    yield ["models of the specification", f"{len(passed)} models, {states:,} distinct states", good]
    yield ["interesting situations of the models", f"{len(reached)}", f"{sum(m['ok'] for m in reached)} reached"]
    yield ["mutants of the model", f"{len(mutants)}", f"{sum(bool(m['killed_by']) for m in mutants)} killed"]


def _slices(result: dict[str, Any]) -> Rows:
    rows = result["slices"]
    if not rows:
        return
    total = {c: sum(r[c] for r in rows) for c in ("states", "edges", "edges_covered", "steps", "refusals")}
    wrong = [r["name"] for r in rows if r["failure"]]
    figures = f"{len(rows)} slices, {total['states']:,} states, {total['edges']:,} edges"
    covered = f"{total['edges_covered']:,} edges covered in {total['steps']:,} steps"
    yield ["tours on the model's graph", figures, covered]
    yield ["refusal sweep", f"{total['refusals']:,} attempts", f"divergences: {', '.join(wrong) or 'none'}"]


def _traces_chosen(result: dict[str, Any]) -> Rows:
    rows = result["traces_chosen"]
    wrong = [r["name"] for r in rows if r["failure"]]
    figures = f"{len(rows)} slices, {sum(r['steps'] for r in rows):,} actions"
    yield ["traces of the model that Hypothesis chose", figures, f"divergences: {', '.join(wrong) or 'none'}"]


def _counterexamples(result: dict[str, Any]) -> Rows:
    rows = result["counterexamples"]
    right = f"{sum(r['ok'] for r in rows)} refused by kvledger and followed by its twin"
    yield ["counterexamples of wrong models", f"{len(rows)}", right]


def _twins(result: dict[str, Any]) -> Rows:
    rows = result["twins"]
    yield ["twins (bugs put into kvledger)", f"{len(rows)}", f"{sum(r['killed'] for r in rows)} killed"]


def _machines(result: dict[str, Any]) -> Rows:
    rules = Counter[str]()
    for machine in result["machines"]:
        rules.update(machine["by_action"])
    runs = sum(m["runs"] for m in result["machines"])
    broken = sorted({v["property"] for v in result["violations"]})
    who = f"{result['target']}, vLLM {result['vllm']}, profile {result['profile']}"
    figures = (
        f"{len(result['scenarios'])} scenarios; {runs} machine runs, {rules.total():,} rules run of {len(rules)} kinds"
    )
    yield [f"suite on {who}", figures, f"broken: {', '.join(broken) or 'none'}"]


def _traces(result: dict[str, Any]) -> Rows:
    rows = result["traces"]
    accepted = sum(t["accepted"] for t in rows)
    figures = f"{len(rows)} traces, {sum(t['events'] for t in rows):,} events"
    yield ["event traces of engine runs", figures, f"{accepted} accepted, {len(rows) - accepted} rejected"]


_TELLS = {
    "models": _models,
    "slices": _slices,
    "traces_chosen": _traces_chosen,
    "counterexamples": _counterexamples,
    "twins": _twins,
    "machines": _machines,
    "traces": _traces,
}
