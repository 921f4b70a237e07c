"""Plays drawn workloads without a connector, with the in-tree connector and with kvledger. Exits with 1 after a finding."""

import argparse
import contextlib
import itertools
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import asdict
from pathlib import Path

from bench import commits
from bench.harness import KVLEDGER
from kvledger.mooncake.host.installed import installed_version
from tests.simulated.differential import fleets, search
from tests.simulated.differential.engine import Outcome, running_store
from tests.simulated.differential.workloads import draw_long_queue

SEED_LIMIT_S = 1800
WRITE_BACK_EVERY = 5
"""Every fifth seed also plays with write-back."""
LONG_QUEUE_EVERY = 4
"""Every fourth seed also plays a long queue."""


def parse(argv):
    parser = argparse.ArgumentParser(prog="./dev compare", description=__doc__, allow_abbrev=False)
    parser.add_argument("--minutes", type=float, default=5)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument("--count", type=int)
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--against", metavar="COMMIT")
    either.add_argument("--write-back", action="store_true")
    either.add_argument("--fleets", action="store_true")
    either.add_argument("--no-fleets", action="store_true")
    parser.add_argument("--show", action="store_true")
    parser.add_argument("--outcomes", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(argv)
    if options.against and not commits.exists(options.against):
        parser.error(f"--against {options.against}: this checkout has no such commit; name a commit of kvledger")
    return options


def earlier_outcomes(seed, folder):
    """A child process plays with the kvledger in `folder`."""
    file = folder / "outcomes.json"
    command = [sys.executable, "-m", __package__, "--seed", str(seed), "--outcomes", file]
    variables = commits.variables(folder)
    variables.pop("KVLEDGER_STORE_SECRET", None)  # the child has a store of its own, and 0.9.0 refuses this setting
    subprocess.run(command, env=variables, check=True, timeout=SEED_LIMIT_S)
    return [Outcome.parse(one) for one in json.loads(file.read_bytes())]


def show(comparison):
    """A table of the requests."""
    print(
        "      arrival  priority  tokens  answer | place, first token, own hit, store's hit: plain | in-tree | kvledger"
    )
    for number, ask in enumerate(comparison.workload.asks):
        cells = [f"{number:5} {ask.at_s:7.2f} {ask.priority:2} {ask.shared:6}+{ask.own:<5} {ask.answer:4}"]
        for outcome in (comparison.plain[0], comparison.in_tree, comparison.ours):
            one = outcome.requests[number]
            cells.append(f"{one.place!s:>4} {one.first_token_s or 0:6.2f} {one.own_hit:6} {one.store_hit:6}")
        print(" | ".join(cells))


def report(seed, comparisons, counts, *, shows):
    for number, comparison in enumerate(comparisons):
        counts["workloads"] += 1
        counts["blocks written back"] += comparison.ours.written_back
        counts["blocks written back to a cold store, and loaded"] += comparison.ours.loaded_back
        losses = comparison.losses()
        for loss in losses:
            kind = "loss with both connectors" if loss.is_inherent else "known loss" if loss.known else "FINDING"
            counts[f"{kind}, {loss.rule}"] += 1
            if shows or loss.is_finding:
                print(f"  {kind}, {loss.rule}: {loss.details} (workload {number}, {comparison.workload.store} store)")
        if any(loss.is_finding for loss in losses):
            if shows:
                show(comparison)
            else:
                only = "--write-back" if comparison.setup.writes_back else "--no-fleets"
                print(f"    ./dev compare --seed {seed} --count 1 --show {only}")


def play_fleet(seed, began, counts, *, shows):
    """Returns kvledger's lead for each traffic."""
    setup, traffics = fleets.draw(seed)
    print(f"{time.monotonic() - began:5.0f} s  seed {seed}: {setup}", flush=True)
    leads = []
    for traffic, rates in zip(traffics, fleets.compare(setup, traffics, always_repeats=shows), strict=True):
        counts["traffics of fleets"] += 1
        leads.append(rates.lead)
        kind = "FINDING, fleet" if rates.is_loss else ""
        print(f"  {kind}{': ' * bool(kind)}{rates} ({traffic})", flush=True)
        if kind:
            counts[kind] += 1
            print(f"    ./dev compare --seed {seed} --count 1 --fleets  # on Mooncake {installed_version()}")
    return leads


def draws_of(seed, options):
    if options.fleets:
        return
    if not options.write_back:
        yield search.draw(seed)
    if options.write_back or (seed % WRITE_BACK_EVERY == 0 and not options.against):
        yield search.draw(seed, writes_back=True)
    if seed % LONG_QUEUE_EVERY == 0 and not (options.against or options.write_back):
        yield draw_long_queue(seed)


def main(argv=None):
    options = parse(argv)
    os.environ.setdefault("MC_LOG_LEVEL", "ERROR")
    began = time.monotonic()
    counts = Counter()
    leads = []
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(running_store())
        if options.outcomes:
            played = search.outcomes(KVLEDGER, *search.draw(options.seed), store)
            options.outcomes.write_text(json.dumps([asdict(outcome) for outcome in played]))
            return 0
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvledger-")))
        if options.against:
            commits.unpack(options.against, folder)
        for seed in itertools.islice(itertools.count(options.seed), options.count):
            for setup, workloads in draws_of(seed, options):
                print(f"{time.monotonic() - began:5.0f} s  seed {seed}: {setup}", flush=True)
                earlier = earlier_outcomes(seed, folder) if options.against else None
                report(seed, search.compare(setup, workloads, store, earlier), counts, shows=options.show)
            if not (options.no_fleets or options.against or options.write_back):
                leads += play_fleet(seed, began, counts, shows=options.show)
            if options.count is None and time.monotonic() > began + 60 * options.minutes:
                break
    for name, count in sorted(counts.items()):
        print(f"{count:6}  {name}")
    if leads:
        print(f"kvledger's lead in fleets: {statistics.mean(leads):+.1f} points on average, {min(leads):+.1f} at worst")
    return int(any(name.startswith("FINDING") for name in counts))


if __name__ == "__main__":
    sys.exit(main())
