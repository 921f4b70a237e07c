"""Draws fleets of engines on one store that evicts, and judges kvledger's hit rate by the in-tree connector's."""

import random
from dataclasses import dataclass, field
from statistics import median

from bench.fleets import traffic
from bench.fleets.fleet import TOKEN_KIB, FleetSetup, running_fleet
from bench.harness import IN_TREE, KVLEDGER

TRAFFICS = 3
"""Of one seed. They share their engines."""
TOLERANCE = 2.0
"""In points of the hit rate. README.md gives the reason."""
REPEATS, SHAKE_S = 4, 0.2
"""After a loss, both fleets play so many times more, and each request comes up to `SHAKE_S` later."""


@dataclass(frozen=True)
class Traffic:
    seed: str
    weights: dict[str, int]
    routing: str
    store_share: float
    """The store's size, as a share of the traffic's different tokens."""
    tokens_per_s: int
    """New tokens, for all engines together."""

    def asks(self, setup):
        return traffic.mixed(
            random.Random(self.seed),
            self.weights,
            engines=setup.engines,
            routing=self.routing,
            tokens=int(setup.store_tokens / self.store_share),
            tokens_per_s=self.tokens_per_s,
        )

    def __str__(self):
        mix = ", ".join(f"{weight} {kind}" for kind, weight in self.weights.items())
        return f"{mix}; {self.routing} routing; {self.tokens_per_s} tokens/s; the store holds {self.store_share:.0%}"


@dataclass
class HitRates:
    """In percent, for each play of one traffic."""

    ours: list[float] = field(default_factory=list)
    in_tree: list[float] = field(default_factory=list)

    @property
    def lead(self):
        return median(self.ours) - median(self.in_tree)

    @property
    def is_loss(self):
        return median(self.ours) < min(self.in_tree) - TOLERANCE

    def __str__(self):
        return f"kvledger hits {_percent(self.ours)}, and the in-tree connector {_percent(self.in_tree)}"


def _percent(rates):
    spread = f" ({min(rates):.1f} to {max(rates):.1f})" if len(rates) > 1 else ""
    return f"{median(rates):.1f} %{spread}"


def draw(seed):
    draw = random.Random(f"fleet {seed}")
    store_gib = draw.choice([4, 4, 8, 16])  # 4 GiB is the default of both connectors
    setup = FleetSetup(
        engines=draw.randint(1, 8),
        model=draw.choice(list(TOKEN_KIB)),
        store_gib=store_gib,
        block=draw.choice([16, 64] if store_gib < 16 else [64]),
        cache_tokens=draw.choice([36_864, 36_864, 65_536, 131_072]),
    )
    return setup, [_draw_traffic(f"traffic {seed} {number}", setup) for number in range(TRAFFICS)]


def _draw_traffic(seed, setup):
    draw = random.Random(seed)
    kinds = draw.sample(traffic.KINDS, draw.randint(1, len(traffic.KINDS)))
    return Traffic(
        seed=seed,
        weights={kind: draw.randint(1, 3) for kind in kinds},
        routing=draw.choice([traffic.RANDOM, traffic.RANDOM, traffic.STICKY]),
        store_share=round(0.25 ** draw.choice([1.0, draw.random()]), 2),
        tokens_per_s=setup.engines * draw.choice([400, 1000, 2500]),
    )


def compare(setup, traffics, *, always_repeats=False):
    """Yields the hit rates for each traffic."""
    with running_fleet(KVLEDGER, setup) as ours, running_fleet(IN_TREE, setup) as in_tree:
        for one in traffics:
            asks = one.asks(setup)
            repeats = [traffic.shaken(asks, random.Random(repeat), SHAKE_S) for repeat in range(REPEATS)]
            rates = HitRates([ours.play(asks)], [in_tree.play(asks)])
            if rates.is_loss or always_repeats:
                rates.ours += map(ours.play, repeats)
                rates.in_tree += map(in_tree.play, repeats)
            yield rates
