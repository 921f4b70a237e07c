"""Which guarantee holds with which release: one table of JSON results, with a column for each connector and release."""

from typing import Any

from kvledger_conformance.properties import CONTRACT
from kvledger_conformance.suite.report import table

Run = dict[str, Any]
NEEDED = ("connector", "vllm", "command", "not_checked", "violations", "scenarios", "machines")
"""What the table reads of a result."""


def page(runs: list[Run]) -> str:
    """The table, and the runs that its cells name by number."""
    columns: dict[str, dict[int, Run]] = {}
    for number, run in enumerate(runs, 1):
        columns.setdefault(f"`{run['connector']}` {run['vllm']}", {})[number] = run
    rows = [[f"`{name}`", *(_cell(name, column) for column in columns.values())] for name in CONTRACT]
    commands = [
        [number, f"`{run['command']}`", len(run["scenarios"]), sum(machine["runs"] for machine in run["machines"])]
        for number, run in enumerate(runs, 1)
    ]
    head = ["run", "command", "scenarios", "random sequences"]
    return "\n".join([*table(["property", *columns], rows), "", *table(head, commands)]) + "\n"


def _cell(name: str, runs: dict[int, Run]) -> str:
    broken = [str(n) for n, run in runs.items() if any(found["property"] == name for found in run["violations"])]
    checked = [str(n) for n, run in runs.items() if name not in run["not_checked"]]
    if broken:
        return f"**broken** ({', '.join(broken)})"
    return f"holds ({', '.join(checked)})" if checked else "not checked"
