"""``python -m demo.chaos``: see ``./dev chaos --help``. All that can go wrong goes wrong at once, for as long as asked."""

import argparse
import dataclasses
import datetime
import random
import sys
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from demo.report import counts_text
from harness import log_lines, model
from harness.children import Event
from harness.command import add_engine_options, aligned, run_command, say
from harness.driver import Driver, Say
from harness.engine import Order
from harness.plan import Plan

if TYPE_CHECKING:
    from harness.cluster import Cluster

EXAMPLE = """\
example:
  ./dev chaos --minutes 30                   a long run
  ./dev chaos --minutes 5 --seed 1234        the same traffic and faults as a run that found something
"""
ROOT = Path(__file__).resolve().parent.parent
NO_LIMIT = 1 << 30
SEGMENT_BYTES = 160 << 20
"""Memory of the store: less than the prompts' KV, so that it refuses and evicts."""
FORGOTTEN_S = 15.0
"""After this long the master does not list any more what a dead owner held."""
SETTINGS = {
    "staging_bytes": "64 MiB",
    "max_batch_bytes": "16 MiB",
    "quarantine_s": 10.0,
    "breaker_open_s": 1.0,
    "load_timeout_s": 20.0,
}


class Trouble(threading.Thread):
    """Kills the master or the memory owner now and then, and brings it back a little later."""

    def __init__(self, cluster: "Cluster", seed: int, tell: Say) -> None:
        super().__init__(name="trouble", daemon=True)
        self._cluster = cluster
        self._draw = random.Random(f"trouble {seed}")
        self._tell = tell
        self._over = threading.Event()
        self.kills = 0
        self.last = time.monotonic()
        self.error: Exception | None = None

    def run(self) -> None:
        """Until `end`. What was killed is back by then."""
        try:
            while not self._over.wait(self._draw.uniform(5.0, 35.0)):
                self._strike()
        except Exception as error:  # noqa: BLE001 - told by `end`, in the thread that waits for this one
            self.error = error

    def _strike(self) -> None:
        what = self._draw.choice(("master", "owner"))
        away_s = self._draw.uniform(0.5, 8.0)
        self._tell(f"the {what} is killed, and comes back after {away_s:.0f} s")
        getattr(self._cluster, f"kill_{what}")()
        self.kills += 1
        self._over.wait(away_s)
        getattr(self._cluster, f"start_{what}")()
        self.last = time.monotonic()

    def end(self) -> None:
        """No more of it. Raises what went wrong."""
        self._over.set()
        self.join()
        if self.error is not None:
            raise self.error


def run(driver: Driver, seed: int, seconds: float, requests: int) -> dict[str, Any]:
    """One run's figures, `faults` among them."""
    from harness.cluster import running_cluster  # not before: --help needs no environment
    from kvledger.mooncake.master_http import list_keys

    reference = driver.reference()
    with running_cluster(driver.folder, SEGMENT_BYTES) as cluster:
        trouble = Trouble(cluster, seed, lambda text: driver.tell("store", text))

        def hear(event: Event) -> None:
            if event["event"] == "serving":
                driver.tell("chaos", f"up after {event['startup_s']:.0f} s; seed {seed}, for {seconds:.0f} s")
                trouble.start()
            elif event["event"] == "calm":
                trouble.end()
                driver.tell("chaos", f"{event['requests']} requests; now it is calm")

        order = dataclasses.asdict(Order("chaos", driver.plan, cluster.master_address))
        traffic = {"seed": seed, "seconds": seconds, "requests": requests, "expected": reference}
        told = {"class": "demo.chaos_traffic:Mayhem", "order": order, **traffic}
        values = driver.child("chaos", "harness.engine", told, hear)
        time.sleep(max(0.0, trouble.last + FORGOTTEN_S - time.monotonic()))
        findings = driver.audit(cluster.master_address, list_keys(cluster.metrics_port), reference["dump"])
    values |= {"seed": seed, "seconds": seconds, "most": requests, "kills": trouble.kills, "audit": findings}
    values["log_lines"] = log_lines.unexpected(driver.folder / f"{name}.log" for name in ("chaos", "master", "owner"))
    return values | {"faults": faults(values)}


def faults(values: dict[str, Any]) -> list[str]:
    """Everything that is wrong; empty means that it passed."""
    snapshot, counts = values["snapshot"], values["counts"]
    held = sum(sum(rank.values()) for rank in values["left_on_ranks"])
    checks = [
        (counts.get("wrong"), f"{counts.get('wrong')} answers are wrong: {values['wrong']}"),
        (not values["idle"], "the engine did not go idle"),
        (snapshot["blocks_pinned"], f"{snapshot['blocks_pinned']} blocks are still pinned"),
        (snapshot["open_jobs"], f"{snapshot['open_jobs']} jobs are still open"),
        (held, f"the ranks still hold something: {values['left_on_ranks']}"),
        (
            values["audit"]["poisoned"],
            f"{values['audit']['poisoned']} objects are poisoned: {values['audit']['examples']}",
        ),
        (not values["audit"]["audited"], "the store holds no object to audit"),
        (not values["hit_tokens_in_calm"], "no hit once it was calm"),
        (not values["preemptions"], "nothing was preempted"),
        (not values["kills"], "nothing was killed: longer, or with another seed"),
        (values["log_lines"], f"{len(values['log_lines'])} kinds of lines in the logs that nobody expects"),
    ]
    return [text for wrong, text in checks if wrong]


def rows(values: dict[str, Any]) -> list[tuple[str, str]]:
    """What a person reads."""
    counts, snapshot = values["counts"], values["snapshot"]
    return [
        ("requests", f"{counts['requests']}, of which {counts.get('vanished', 0)} clients vanished"),
        ("wrong answers", str(counts.get("wrong", 0))),
        ("preemptions", str(values["preemptions"])),
        ("cache resets", f"{counts.get('resets', 0)}, refused and repeated {counts.get('resets_refused', 0)} times"),
        ("master or owner killed", f"{values['kills']} times"),
        ("store jobs", counts_text(snapshot["store_jobs"])),
        ("load jobs", counts_text(snapshot["load_jobs"])),
        (
            "tokens hit in the store",
            f"{values['hit_tokens']}, {values['hit_tokens_in_calm']} of them when it was calm again",
        ),
        ("blocks pinned, jobs open at the end", f"{snapshot['blocks_pinned']}, {snapshot['open_jobs']}"),
        ("held by ranks at the end", str(sum(sum(rank.values()) for rank in values["left_on_ranks"]))),
        ("objects audited / poisoned", f"{values['audit']['audited']} / {values['audit']['poisoned']}"),
        ("longest step", f"{values['longest_step_s']:.1f} s"),
        ("unexpected log lines", str(len(values["log_lines"]))),
    ]


def command(plan: Plan, values: dict[str, Any]) -> str:
    """What to call for the same again."""
    mode = f" --transfer-mode {plan.transfer_mode}" if plan.transfer_mode else ""
    most = "" if values["most"] == NO_LIMIT else f" --requests {values['most']}"
    return f"./dev chaos --minutes {values['seconds'] / 60:g}{most} --seed {values['seed']}{mode}"


def page(plan: Plan, values: dict[str, Any]) -> str:
    """The page of the last run."""
    verdict = "All of it holds." if not values["faults"] else "**Something is wrong:**"
    return "\n".join(
        [
            "# Chaos: the last long run",
            "",
            f"`{command(plan, values)}` wrote this page on {datetime.datetime.now(tz=datetime.UTC).date()}.",
            f"{plan.tensor_parallel} ranks, a KV pool of {plan.pool_blocks} blocks, a store of {SEGMENT_BYTES >> 20} MiB.",
            "[The demo's page](../../demo/README.md#chaos) says what is done to the engine.",
            "",
            verdict,
            *(f"- {fault}" for fault in values["faults"]),
            "",
            "| | |",
            "| --- | --- |",
            *(f"| {name} | {text} |" for name, text in rows(values)),
            "",
        ]
    )


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="./dev chaos",
        description="A real engine whose store is too small, slow, lies, and is killed again and again, while clients "
        "vanish, requests are preempted and caches are reset. Every answer and every stored byte must be right, and "
        "nothing may be left at the end.",
        epilog=EXAMPLE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_engine_options(parser, ranks=2)
    add = parser.add_argument
    add("--minutes", type=float, default=10.0, metavar="N", help="how long (default 10), start and checks come on top")
    add("--requests", type=int, default=NO_LIMIT, metavar="N", help="end when so many have come (default: none)")
    add("--seed", type=int, metavar="S", help="the same traffic and faults again (default: another each time)")
    add("--prompts", type=int, default=12, metavar="N", help="different prompts (default 12)")
    add("--page", type=Path, default=ROOT / "docs" / "results" / "chaos.md", metavar="FILE", help="the result's page")
    return parser.parse_args()


def main(options: argparse.Namespace, folder: Path) -> bool:
    """One run, its page and its table; whether all holds."""
    seed = random.randrange(1 << 16) if options.seed is None else options.seed
    plan = Plan(
        model=str((options.model or model.default_model(options.tp, say)).resolve()),
        tensor_parallel=options.tp,
        num_prompts=options.prompts,
        max_new_tokens=32,
        pool_blocks=48,
        connector="harness.faulty_connector:ChaoticConnector",
        store_delay_ms=10,
        fault_seed=seed,
        transfer_mode=options.transfer_mode,
        extra=SETTINGS,
    )
    driver = Driver(plan, folder, (options.reference or folder).resolve())
    values = run(driver, seed, options.minutes * 60, options.requests)
    options.page.parent.mkdir(parents=True, exist_ok=True)
    options.page.write_text(page(plan, values))
    print(aligned(rows(values), "  "))
    for line in values["log_lines"]:
        say(f"log: {line}")
    for fault in values["faults"]:
        say(f"wrong: {fault}")
    print("all of it holds" if not values["faults"] else f"something is wrong; again: {command(plan, values)}")
    return not values["faults"]


if __name__ == "__main__":
    given = parse()
    sys.exit(run_command("chaos", given.keep, lambda folder: main(given, folder)))
