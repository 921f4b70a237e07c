"""The steps of a checked run: a reference engine, engines with the connector, and the audit of the store."""

import dataclasses
import json
import math
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.children import Event, run_module
from harness.command import say
from harness.engine import Order
from harness.lock import only_one
from harness.plan import Plan

Say = Callable[[str], None]

KILL_AFTER = 1 / 3  # share of the requests that has finished when --kill-master strikes

GAUGES = ", {blocks_pinned} blocks pinned, {open_jobs} jobs open, {hit_tokens} tokens hit"
ABOUT = {
    "reference": "reference engine: no connector, a pool with room for everything",
    "cold": "cold engine: kvledger, an empty store, a KV pool that is too small",
    "warm": "warm engine: a new process with an empty cache, the same prompts, the same store",
}


@dataclasses.dataclass(slots=True)
class Driver:
    """Runs one plan in ``folder`` (orders, results, logs, the store's files). The reference run's outputs and KV are
    kept in ``references``, and not made again when they are there."""

    plan: Plan
    folder: Path
    references: Path
    started: float = dataclasses.field(default_factory=time.monotonic)

    def reference(self) -> dict[str, Any]:
        """What every output and every object should be, from this run or an earlier one of the same plan."""
        home = self.references / f"reference-{self.plan.reference_key()}"
        done = home / "reference.json"
        with only_one(home.with_suffix(".lock")):
            if done.exists():
                self.tell("reference", f"from an earlier run: {home}")
            else:
                home.mkdir(parents=True, exist_ok=True)
                result = self.engine("reference", dump_dir=str(home))
                result["dump"]["folder"] = str(home)
                unfinished = done.with_suffix(".unfinished")
                unfinished.write_text(json.dumps(result))
                unfinished.rename(done)
        kept: dict[str, Any] = json.loads(done.read_text())
        return kept

    def timeline(self, page: Path) -> None:
        """Who held which block when, in the cold engine: the first that recorded."""
        from kvledger.cli import event_timeline

        traces = sorted(Path(self.plan.trace_dir or self.folder).glob("trace-*.jsonl"), key=os.path.getctime)
        if traces:
            page.parent.mkdir(parents=True, exist_ok=True)
            page.write_text(event_timeline.read(traces[0]).page())
            self.tell("timeline", f"who held which block when, in the cold engine: {page}")

    def tell(self, phase: str, text: str) -> None:
        say(f"{time.monotonic() - self.started:6.1f} s  {phase:<9}  {text}")

    def engine(
        self,
        role: str,
        on_share: Callable[[], None] | None = None,
        name: str | None = None,
        **fields: Any,
    ) -> dict[str, Any]:
        """One engine process; ``on_share`` is called once, when ``KILL_AFTER`` of the requests have finished."""
        self.tell(role, ABOUT[role])

        def hear(event: Event) -> None:
            if event["event"] == "serving":
                self.tell(role, f"up after {event['startup_s']:.0f} s, serving")
            elif event["event"] == "finished":
                count, total = event["count"], event["total"]
                if count * 4 // total > (count - 1) * 4 // total:
                    gauges = GAUGES.format(**event["snapshot"]) if event["snapshot"] else ""
                    self.tell(role, f"{count} of {total} requests finished{gauges}")
                if on_share and count == math.ceil(total * KILL_AFTER):
                    on_share()
                    self.tell("store", "the Mooncake master has been killed")

        order = dataclasses.asdict(Order(role=role, plan=self.plan, **fields))
        return self.child(name or role, "harness.engine", {"class": "harness.engine:Run", **order}, hear)

    def child(self, name: str, module: str, order: dict[str, Any], hear: Callable[[Event], None]) -> dict[str, Any]:
        """The result of ``python -m <module> ORDER.json RESULT.json``."""
        return run_module(module, order, self.folder / name, self.plan.environment(), hear)

    def complete(self, runs: dict[str, dict[str, Any]]) -> dict[str, Any]:
        """The index of the reference KV. Where outputs differ, the sequences that the engines really had are
        recomputed too, so that the audit judges each object by the tokens of its own key."""
        reference = runs["reference"]
        sequences = {
            tuple(prompt + tokens)
            for run in runs.values()
            for prompt, tokens in zip(reference["prompts"], run["tokens"], strict=True)
        }
        strange = len(sequences) - len(reference["prompts"])
        if not strange:
            return reference["dump"]  # type: ignore[no-any-return]
        if self.plan.single_prompt:
            sequences.add(tuple(reference["single"]["prompt"]))
        self.tell("reference", f"once more, for the KV of {strange} sequences that came out differently")
        again = self.engine(
            "reference", name="reference-again", dump_dir=str(self.folder), prefill=sorted(map(list, sequences))
        )
        return {**again["dump"], "folder": str(self.folder)}

    def audit(self, address: str, keys: list[str], dump: dict[str, Any]) -> dict[str, Any]:
        self.tell("audit", f"every object in the store against the reference KV: {len(keys)} objects")

        def hear(event: Event) -> None:
            self.tell("audit", f"{event['count']} of {event['total']} objects compared")

        order = {
            "keys": keys,
            "store_address": address,
            "dump": dump,
            "tolerance": self.plan.tolerance,
            "secret_file": self.plan.secret_file(),
            "direct": self.plan.transfer_mode == "direct",
        }
        return self.child("audit", "harness.audit", order, hear)
