"""`./dev bench fleets`: the hit rates of several engines that share a small store.

The engines run at the same time on one real store, in the simulated time of `bench/simulated`. Each connector and its
master have their defaults, and both get the same requests for each of five seeds. Such a store keeps or loses whole
prompts, so a single seed can differ by several points in either direction.

- Sizes. Token counts are real, and a block has 16 tokens. Objects and the store are 256 times smaller than with the
  named model, so Mooncake rounds the objects up by the same share. The exception is a packed object of Llama 3.1 8B. The
  real one barely fits into 11/16 of its plain size, and the shrunk one takes 12/16, because its header does not shrink.
  Each engine's local prefix cache holds 65,536 tokens.
- Times. A step takes 20 ms, plus 0.1 ms for each token. A save takes 0.07 ms for each token, and a load 0.03 ms, with
  either connector. With Qwen3-8B, that is 2.1 and 5 GB/s.
- Second questions. Documents of 2,000 to 5,000 tokens arrive at random for 100 s. Three in ten get a second question,
  which reaches another engine 2 to 4 s after the first. Only the second questions count.
- Mixed traffic. Documents, agents, chats and questions behind popular system prompts each bring a quarter of the new
  tokens, at 1,000 tokens a second for each engine. The store holds a quarter of the traffic. Answers have up to eight
  tokens, and a client's pause stands for the rest of an answer.

When a full store refuses a save, kvledger tries again after the eviction, while the in-tree connector drops the rest of
that save. That shortens the in-tree connector's hits on the new prompt, but it spares older prompts.
"""

import random
from collections.abc import Callable
from functools import partial
from statistics import mean

from bench.fleets import traffic
from bench.fleets.fleet import FleetSetup, running_fleet
from bench.harness import IN_TREE, KVLEDGER, Findings, Options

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
    return Findings(notes={"hit_rates": rows}, tables=[_table(rows)])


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
