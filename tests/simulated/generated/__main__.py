"""Draws deployments of published models and conversations on two engines, and checks each byte and each hit.

It runs vLLM's scheduler, kvledger and a real store on a simulated GPU. The exit code is 1 after a finding.
"""

import argparse
import itertools
import json
import random
import shlex
import shutil
import sys
import tempfile
import textwrap
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hypothesis.strategies import SearchStrategy

from harness.children import BOUND_S
from tests.simulated.generated import draws, lines, share
from tests.simulated.generated.story import Setup, Turn, as_json
from tests.simulated.published.catalog import MODELS
from tests.simulated.published.client import TrialError, Trials, running_trials

SETUP_LIMIT_S = 25
"""A set-up begins no story after this time. Many set-ups reach more of vLLM's lines than a few slow set-ups."""
WRITE_BACK_EVERY = 5
"""After so many set-ups comes a further set-up with write-back."""


def parse(argv: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./dev generate", description=__doc__, allow_abbrev=False)
    parser.add_argument("--minutes", type=float, default=5)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument("--model", choices=MODELS, metavar="NAME")
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--without-local-cache", action="store_true")
    either.add_argument("--write-back", action="store_true")
    parser.add_argument("--keep-going", action="store_true")
    parser.add_argument("--shrink", type=float, metavar="SECONDS")
    parser.add_argument("--replay", type=json.loads, metavar="JSON")
    parser.add_argument("--twin")
    parser.add_argument("--json", type=Path, metavar="FILE")
    parser.add_argument("--log", type=Path, metavar="FILE")
    parser.add_argument("--sum", type=Path, nargs="+", metavar="FILE")
    parser.add_argument("--lines", action="store_true")
    parser.add_argument("--accept-lines", action="store_true")
    options = parser.parse_args(argv)
    if options.shrink is None:
        options.shrink = 0 if options.replay else 60
    return options


def ask(trials: Trials, setup: Setup, **arguments: Any) -> dict[str, Any]:
    """The report of `search.search`. Each story has a limit of its own, so the limit of the whole search is far higher."""
    arguments = {"setup": as_json(setup), **arguments}
    return trials.ask("tests.simulated.generated.search:search", setup.deployment, arguments=arguments, limit_s=BOUND_S)


def features(setup: Setup) -> list[str]:
    deployment = as_json(setup.deployment)
    names = ["total: set-ups", f"models: {deployment.pop('model')}", f"roles: {' and '.join(setup.roles)}"]
    names += [f"flags: {name}={value}" for name, value in (deployment | setup.flags | setup.variables).items()]
    names += [f"settings: {name}={value}" for name, value in setup.settings.items()]
    if not setup.second_looks_up:
        names.append("settings: no lookups on one engine")
    if setup.second_caches:
        names.append("flags: prefix caching on one engine")
    if setup.full_store:
        names.append("store: full of old objects")
    if setup.tier:
        names.append(f"tiers: {setup.tier}")
    if setup.failing_store:
        names.append("store: may fail")
    if setup.defers_window_hits:
        names.append("flags: deferred hits of windows")
    if setup.trains:
        names.append(f"trainers: {'packed' if setup.packed else 'unpacked'} weights")
    if setup.sibling:
        names.append(f"sibling: {setup.sibling}")
    return names


def tell(finding: dict[str, Any], setup: Setup, twin: str | None) -> str:
    case = json.dumps({"setup": as_json(setup), "story": finding["story"]}, separators=(",", ":"))
    command = ["./dev", "generate", *(["--twin", twin] if twin else []), "--replay", case]
    rows = [
        f"FINDING, {finding['rule']}: {finding['details']}",
        ", ".join(name.partition(": ")[2] for name in features(setup)[1:]),
        f"tokens in a block, by cache group: {finding['blocks']}",
        *(f"turn {number}: {Turn(**turn)}" for number, turn in enumerate(finding["story"])),
        shlex.join(command),
    ]
    return "\n    ".join(rows)


def series(options: argparse.Namespace) -> Iterator[tuple[SearchStrategy[Setup], str]]:
    usual = draws.setups(options.model, without_local_cache=options.without_local_cache)
    for number in itertools.count():
        if not options.write_back:
            yield usual, f"{options.seed} {number}"
        if options.write_back or ((number + 1) % WRITE_BACK_EVERY == 0 and not options.without_local_cache):
            yield draws.write_back_setups(options.model), f"{options.seed} {number} write-back"


def work(options: argparse.Namespace) -> Iterator[tuple[Setup, dict[str, Any]]]:
    """Each set-up, with the arguments of its search. A seed gives the same series on every host."""
    if options.replay:
        yield Setup.parse(options.replay["setup"]), {"story": options.replay["story"]}
        return
    print(f"seed {options.seed}", flush=True)
    deadline = time.monotonic() + 60 * options.minutes
    for setups, seed in series(options):
        if (left_s := deadline - time.monotonic()) <= 0:
            return
        yield draws.example(setups, seed), {"seed": seed, "limit_s": min(left_s, SETUP_LIMIT_S)}


def run(trials: Trials, options: argparse.Namespace) -> dict[str, Any]:
    began = time.monotonic()
    counts: Counter[str] = Counter()
    findings = []
    executed: set[str] = set()
    for setup, arguments in work(options):
        print(f"{time.monotonic() - began:5.0f} s  {setup.deployment.name}: ", end="", flush=True)
        try:
            report = ask(trials, setup, shrink_s=options.shrink, twin=options.twin, **arguments)
        except TrialError as error:
            finding = {"rule": "no start", "details": str(error)[-1500:], "story": [], "blocks": None}
            report = {"refusal": None, "counts": {}, "finding": finding, "lines": []}
        if report["refusal"]:
            counts["total: set-ups that vLLM refuses"] += 1
            print(f"vLLM refuses the flags ({report['refusal']:.200})", flush=True)
            continue
        counts.update(features(setup))
        counts.update(report["counts"])
        executed.update(report["lines"])
        print(f"{report['counts'].get('total: stories', 0)} stories", flush=True)
        if finding := report["finding"]:
            findings.append(tell(finding, setup, options.twin))
            print(findings[-1], flush=True)
            if not options.keep_going:
                break
    counts["total: seconds"] = round(time.monotonic() - began)
    return {"seeds": [options.seed], "counts": counts, "findings": findings, "lines": sorted(executed)}


def add_up(files: list[Path]) -> dict[str, Any]:
    total: dict[str, Any] = {"seeds": [], "counts": Counter(), "findings": [], "lines": []}
    for file in files:
        piece = json.loads(file.read_text())
        total["seeds"] += piece["seeds"]
        total["counts"].update(piece["counts"])
        total["findings"] += piece["findings"]
        total["lines"] = sorted({*total["lines"], *piece.get("lines", ())})
    return total


def print_counts(counts: Counter[str]) -> None:
    print()
    for topic, names in itertools.groupby(sorted(counts), key=lambda name: name.partition(": ")[0]):
        parts = [f"{name.partition(': ')[2]} ({counts[name]:,})" for name in names]
        print(textwrap.fill(f"{topic}: {', '.join(parts)}", 120, subsequent_indent="    "))


def main(argv: list[str] | None = None) -> int:
    options = parse(argv)
    if options.accept_lines:
        share.KNOWN_LINES.write_text(share.as_known(lines.all_lines()), encoding="utf-8")
        return 0
    if options.sum:
        result = add_up(options.sum)
    else:
        with tempfile.TemporaryDirectory() as folder, running_trials(Path(folder)) as trials:
            result = run(trials, options)
            if options.log:
                shutil.copy(Path(folder, "trials.log"), options.log)
    if options.json:
        options.json.write_text(json.dumps(result, indent=1, sort_keys=True))
    print_counts(result["counts"])
    print(*share.report(set(result["lines"]), with_missed=options.lines), sep="\n")
    stories = result["counts"]["total: stories"]
    print(f"stories: {stories}, findings: {len(result['findings'])}")
    return int(bool(result["findings"]) or not stories)


if __name__ == "__main__":
    sys.exit(main())
