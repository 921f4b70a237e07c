"""Makes the traces of `scenarios` with real engines and checks them: `./dev trace run --help`."""

import argparse
import dataclasses
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from conformance.event_traces import recorded, workload
from conformance.event_traces.check import Verdict, check_all
from conformance.event_traces.scenarios import FAULTS_OF, SCENARIOS, Scenario, by_name
from conformance.event_traces.trace_file import read
from harness.children import Event, run_module
from harness.command import aligned, run_command, say
from harness.engine import Order
from harness.plan import Plan

EXAMPLE = """\
example:
  ./dev trace run traces --all
  ./dev trace run traces --only storm-tp2,failed-loads
  ./dev trace run traces --tp 2 --store-delay 50       the demo itself, recorded: ./dev demo --help has its options
"""


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="./dev trace run",
        description="Record real vLLM engines with kvledger and a real Mooncake store under preemption storms, aborts, "
        "slow and failing stores, resets; then let TLC check every trace.",
        epilog="traces:\n" + "".join(f"  {s.name:<23} {s.about}\n" for s in SCENARIOS) + "\n" + EXAMPLE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("folder", type=Path, metavar="DIR", help="traces, logs and traces.json go there")
    parser.add_argument("--all", action="store_true", help="the whole set, a minute each")
    parser.add_argument("--only", metavar="NAMES", help="these of the set, separated by commas")
    options = parser.parse_args(arguments)
    if options.all == bool(options.only):
        parser.error("give either --all or --only NAMES (or options of the demo: ./dev demo --help)")
    known = {s.name for s in SCENARIOS}
    options.names = options.only.split(",") if options.only else [s.name for s in SCENARIOS]
    for name in options.names:
        if name not in known:
            parser.error(f"no trace is called {name!r}; --help lists them")
    return options


def plan_for(scenario: Scenario, model: Path, trace_dir: Path) -> Plan:
    return Plan(
        model=str(model),
        tensor_parallel=scenario.tensor_parallel,
        pool_blocks=scenario.pool_blocks,
        connector="conformance.event_traces.faulty:FaultyConnector" if scenario.faults else scenario.connector,
        store_delay_ms=scenario.store_delay_ms,
        transfer_mode=scenario.transfer_mode,
        trace_dir=str(trace_dir),
        extra=scenario.extra,
    )


def record(scenario: Scenario, target: Path, log: Path) -> dict[str, Any]:
    """One engine process, its events in ``target``; what the workload and the connector counted."""
    from kvledger.local_store.attachment import running_local_store

    with (
        tempfile.TemporaryDirectory(prefix="kvledger-record-") as name,
        running_local_store(Path(name, "store"), scenario.segment_mib << 20) as store,
    ):
        folder = Path(name)
        model, traces = folder / "model", folder / "traces"
        model.mkdir()
        (model / "config.json").write_text(json.dumps(workload.MODEL | {"num_hidden_layers": scenario.layers}))
        plan = plan_for(scenario, model, traces)
        order = dataclasses.asdict(Order(scenario.name, plan, store.master_address))
        order["class"] = f"{workload.__name__}:Traffic"

        def hear(event: Event) -> None:
            if event["event"] == "finished" and event["count"] == scenario.kill_after:
                os.kill(store.info.master_pid, signal.SIGKILL)

        environment = {
            **plan.environment(),
            "VLLM_DISABLE_REQUEST_ID_RANDOMIZATION": "1",  # so that ids can be used again
            FAULTS_OF: scenario.name,
        }
        values = run_module("harness.engine", order, folder / scenario.name, environment, hear, log=log)
        (path,) = traces.iterdir()
        shutil.move(path, target)
        return values


def happened(path: Path, values: dict[str, Any]) -> Counter[str]:
    """Counts from the trace itself, and of what only the workload or the connector can know."""
    trace = read(path)
    seen = recorded.facts([trace.header, *trace.events]) + Counter(values["counts"])
    seen["given_up"] = values["snapshot"]["declined"]["attempts"]
    seen["left_pinned"] = values["snapshot"]["blocks_pinned"]
    return seen


def judged(scenario: Scenario, said: Verdict) -> tuple[str, bool]:
    """The verdict in words, and whether it is the right one."""
    if said.accepted:
        return ("accepted", True) if scenario.rejected_by is None else ("ACCEPTED, WRONGLY", False)
    if scenario.rejected_by in said.broken:
        return f"rejected at {said.at}", True
    return f"REJECTED at {said.at}", False


def table(rows: Sequence[dict[str, Any]]) -> str:
    lines = [("trace", "ranks", "events", "verdict", "seconds", "in it")]
    for row in rows:
        what = ", ".join(f"{row['happened'][name]} {name.replace('_', ' ')}" for name in row["shown"])
        lines.append(
            (row["name"], str(row["ranks"]), str(row["events"]), row["verdict"], f"{row['seconds']:.0f}", what)
        )
    return aligned(lines)


def row_of(scenario: Scenario, folder: Path) -> dict[str, Any]:
    """Make one trace in the folder; returns its row of the table."""
    started = time.monotonic()
    target, log = folder / f"{scenario.name}.jsonl", folder / f"{scenario.name}.log"
    say(f"recording {scenario.name}: {scenario.about}")
    values = record(scenario, target, log)
    log.unlink()
    seen = happened(target, values)
    return {
        "name": scenario.name,
        "ranks": seen["ranks"],
        "events": seen["events"],
        "seconds": time.monotonic() - started,
        "startup_s": values["startup_s"],
        "served_s": values["served_s"],
        "happened": seen,
        "shown": [m for m in scenario.must if m != "two_ranks"],
        "missing": [m for m in scenario.must if not seen[m]] + ["released"] * bool(seen["left_pinned"]),
    }


def main(names: Sequence[str], folder: Path) -> bool:
    """Record and check the scenarios; whether all is as it should be."""
    rows = [row_of(scenario, folder) for scenario in SCENARIOS if scenario.name in names]
    say("checking with TLC")
    started = time.monotonic()
    said = check_all([folder / f"{row['name']}.jsonl" for row in rows])
    check_s = time.monotonic() - started
    for row, verdict in zip(rows, said, strict=True):
        row["verdict"], row["right"] = judged(by_name(row["name"]), verdict)
        if not verdict.accepted:
            print(verdict.story(), flush=True)
    (folder / "traces.json").write_text(json.dumps({"traces": rows, "check_s": check_s}, indent=2) + "\n")
    print(f"{table(rows)}\n\nTLC: {check_s:.0f} s for all of them")
    for row in rows:
        if row["missing"]:
            say(f"wrong: {row['name']} shows too little: {', '.join(row['missing'])}")
    return all(row["right"] and not row["missing"] for row in rows)


if __name__ == "__main__":
    given = parse(None)
    sys.exit(run_command("trace run", given.folder, lambda folder: main(given.names, folder)))
