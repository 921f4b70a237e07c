"""`./dev bench fleets`: the hit rates of several engines that share a small store."""

import random
from collections.abc import Callable
from functools import partial
from statistics import mean

from bench import commits
from bench.fleets import traffic
from bench.fleets.fleet import FleetSetup, running_fleet
from bench.harness import IN_TREE, KVLEDGER, Findings, Options
from kvledger.mooncake.host.installed import installed_version

Draw = Callable[[random.Random], list[traffic.Ask]]
QWEN, LLAMA = FleetSetup(), FleetSetup(engines=8, model="Llama 3.1 8B", store_gib=8)


def _second_questions(tokens_per_s: int) -> Draw:
    return partial(traffic.second_questions, engines=QWEN.engines, tokens_per_s=tokens_per_s, seconds=100)


def _mixed(setup: FleetSetup, kinds: tuple[str, ...], routing: str) -> Draw:
    """The store holds a quarter of the traffic, and each engine gets 1,000 new tokens a second."""
    return partial(
        traffic.mixed,
        weights=dict.fromkeys(kinds, 1),
        engines=setup.engines,
        routing=routing,
        tokens=4 * setup.store_tokens,
        tokens_per_s=1000 * setup.engines,
    )


CASES: dict[FleetSetup, dict[str, Draw]] = {
    QWEN: {
        "second questions on documents, 4,000 new tokens a second": _second_questions(4000),
        "second questions on documents, 1,500 new tokens a second": _second_questions(1500),
        "mixed traffic, random routing": _mixed(QWEN, traffic.KINDS, traffic.RANDOM),
        "mixed traffic, sticky routing": _mixed(QWEN, traffic.KINDS, traffic.STICKY),
    },
    LLAMA: {"agents, random routing": _mixed(LLAMA, (traffic.AGENTS,), traffic.RANDOM)},
}


def run(options: Options) -> Findings:
    rows = []
    seeds = range(1, 1 + options.repetitions(5, 1))
    for setup, cases in CASES.items():
        name = f"{setup.engines} × {setup.model}, {setup.store_gib} GiB"
        with running_fleet(KVLEDGER, setup) as ours, running_fleet(IN_TREE, setup) as in_tree:
            for title, draw in cases.items():
                rates: dict[str, list[float]] = {KVLEDGER: [], IN_TREE: []}
                for seed in seeds:
                    options.say(f"  {name}, {title}: seed {seed} of {len(seeds)}")
                    asks = draw(random.Random(seed))
                    rates[KVLEDGER].append(ours.play(asks))
                    rates[IN_TREE].append(in_tree.play(asks))
                rows.append((name, title, rates))
    return Findings(
        notes={"hit_rates": rows, "mooncake": installed_version(), "commit": commits.head()}, tables=[_table(rows)]
    )


def _table(rows: list[tuple[str, str, dict[str, list[float]]]]) -> str:
    lines = [
        "| engines, store size | traffic | kvledger | in-tree | kvledger's lead in points: mean (worst seed) |",
        "| --- | --- | ---: | ---: | ---: |",
    ]
    for name, title, rates in rows:
        leads = [ours - theirs for ours, theirs in zip(rates[KVLEDGER], rates[IN_TREE], strict=True)]
        means = f"{mean(rates[KVLEDGER]):.1f}% | {mean(rates[IN_TREE]):.1f}%"
        lines.append(f"| {name} | {title} | {means} | {mean(leads):+.1f} ({min(leads):+.1f}) |")
    return "\n".join(lines)
