"""``python -m demo``: see ``./dev demo --help``."""

import argparse
import json
import sys
from pathlib import Path

from demo import report
from harness import model
from harness.command import add_engine_options, run_command, say
from harness.driver import Driver
from harness.plan import Plan

EXAMPLE = """\
example:
  ./dev demo                                 the main job, about three minutes
  ./dev demo --tp 2 --store-delay 50         two ranks, every transfer held for 50 ms
  ./dev demo --quick --json result.json      fewer prompts, and the figures as JSON
  ./dev demo --prefill-decode                two engines at once, one that computes prompts and one that answers
  ./dev demo --upgrade                       hits survive an upgrade of the store, and a kept prefix survives a flood
"""
TIMELINE = "demo-timeline.html"
# Options that have the same name in the plan.
SAME_NAME = ("dtype", "connector", "transfer_mode", "compression", "cold_only", "kill_master")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="./dev demo",
        description="Serve real prompts through real vLLM with kvledger and a real Mooncake store, out of a KV pool "
        "that is too small; serve them again from the store in a new process; check every output and stored byte.",
        epilog=EXAMPLE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_engine_options(parser, ranks=1)
    add = parser.add_argument
    add("--warm-tp", type=int, metavar="N", help="as many for the warm engine, which hits what the others have stored")
    add("--store-delay", type=int, default=0, metavar="MS", help="hold every transfer for so long (default 0)")
    dtype = "default float32, in which greedy outputs do not depend on batch shapes"
    add("--dtype", default="float32", choices=("float32", "bfloat16", "float16"), help=dtype)
    speculative = "vLLM's option of that name, for all engines: a draft model or n-grams"
    add("--speculative-config", type=json.loads, metavar="JSON", help=speculative)
    add("--prompts", type=int, metavar="N", help="how many prompts (default 24, with --quick 12)")
    add("--quick", action="store_true", help="fewer prompts, fewer new tokens, an even smaller pool")
    new = "tokens to generate per prompt (default 48, with --quick 32)"
    add("--new-tokens", type=int, metavar="N", help=new)
    pool = "KV blocks of the cold and warm engines (default 64, with --quick 48)"
    add("--pool-blocks", type=int, metavar="N", help=pool)
    add("--connector", metavar="MODULE:CLASS", help="test this connector class instead of kvledger's own")
    add("--compression", default="auto", choices=("auto", "off", "zstd"), help="the setting of that name")
    add("--cold-only", action="store_true", help="no second engine: serve once, then audit")
    add("--kill-master", action="store_true", help="kill the Mooncake master in the middle of the cold run")
    add("--trace", type=Path, metavar="DIR", help="record the protocol's events there, for ./dev trace check")
    pair = "instead, and without the other options: prefill and decode in two engines under vLLM's MultiConnector"
    add("--prefill-decode", action="store_true", help=pair)
    upgrade = "instead, and without the other options but --model: replace the store, and keep a prefix for a time"
    add("--upgrade", action="store_true", help=upgrade)
    add("--json", type=Path, metavar="FILE", help="write the figures there, as one JSON object")
    options = parser.parse_args()
    if options.connector and ":" not in options.connector:
        parser.error(
            "--connector wants MODULE:CLASS, for example tests.formal.twins.early_release:EarlyReleaseConnector"
        )
    if options.store_delay < 0:
        parser.error(f"--store-delay wants a number of milliseconds, not {options.store_delay}")
    if options.tp < 1:
        parser.error(f"--tp wants at least one rank, not {options.tp}")
    return options


def plan_from(options: argparse.Namespace, folder: Path) -> Plan:
    served = options.model or model.default_model(max(options.tp, options.warm_tp or 1), say)
    return Plan(
        model=str(served.resolve()),
        tensor_parallel=options.tp,
        warm_tensor_parallel=options.warm_tp,
        num_prompts=options.prompts or (12 if options.quick else 24),
        max_new_tokens=options.new_tokens or (32 if options.quick else 48),
        pool_blocks=options.pool_blocks or (48 if options.quick else 64),
        single_prompt=True,
        store_delay_ms=options.store_delay,
        speculative=options.speculative_config,
        trace_dir=str((options.trace or folder / "trace").resolve()),
        **{name: getattr(options, name) for name in SAME_NAME},
    )


def run(options: argparse.Namespace, folder: Path) -> bool:
    """Run the demo and print its figures; whether all holds."""
    from demo import main_job, prefill_decode, upgrade  # not before: --help needs no environment

    if options.prefill_decode:
        return prefill_decode.run(folder)
    if options.upgrade:
        return upgrade.run(folder, options.model or model.default_model(1, say))
    plan = plan_from(options, folder)
    driver = Driver(plan, folder, (options.reference or folder).resolve())
    values = main_job.run(driver)
    driver.timeline((options.keep or model.CACHE.parent) / TIMELINE)
    if options.json:
        options.json.write_text(json.dumps(values, indent=2) + "\n")
    print(f"\n{report.table(values)}\n")
    if values["single_prompt"]:
        print(f"{report.gain(values['single_prompt'])}\n")
    for fault in values["faults"]:
        say(f"wrong: {fault}")
    print("all of it holds" if values["ok"] else "something is wrong: see above")
    return not values["faults"]


if __name__ == "__main__":
    given = parse()
    sys.exit(run_command("demo", given.keep, lambda folder: run(given, folder)))
