"""The small engines that the machines draw. Pools and batches are small, so that preemptions and chunks are common."""

import random
from dataclasses import dataclass
from typing import Any

from kvledger_conformance.engine import compat

Fields = dict[str, Any]
WINDOWS: tuple[Fields, ...] = (
    {"windows": (None, 6)},
    {"windows": (None, 6)},
    {"windows": (None, 8)},
    {"windows": (6, 6)},
)
"""A window of six tokens covers a part of two blocks, so blocks are given back early."""
STATES: tuple[Fields, ...] = ({"windows": (None, compat.STATE)}, {"windows": (None, compat.STATE), "unit": 1})
"""With a unit of one token, a hit may end within a block."""
RANKS: tuple[Fields, ...] = (
    *[{"ranks": 1}] * 5,
    *[{"ranks": 2}] * 3,
    {"ranks": 2, "heads": 1},
    {"ranks": 2, "heads": 8, "latent": True},
)
PAIRS = ((1, 1), (1, 1), (1, 1), (2, 2), (1, 2), (2, 1))
"""The ranks of the prefiller, and of the decoder."""
POOLS, BATCHES = (10, 12, 12, 16, 16, 24), (4, 6, 7, 10, 10, 16, 32)
ROOMY_POOL = 120


@dataclass(frozen=True)
class Limits:
    """What the user has fixed. The machines draw the rest."""

    reuse_ids: str = "at once"
    depth: int | None = None
    windows: bool = False
    """Only models with sliding windows or recurrent state."""


def draw_small(draw: random.Random, limits: Limits, *, pair: bool, roomy: bool = False) -> compat.Shape:
    """An engine, or a pair. A `roomy` one has so many blocks that no save is left out for lack of them."""
    is_new = compat.RELEASE >= compat.DEPTH_FROM
    hybrids = (*WINDOWS, *(STATES if compat.HAS_STATES and not pair and not roomy else ()))
    fields = dict(draw.choice(hybrids)) if limits.windows or draw.random() < 0.4 else {}
    groups = len(set(fields.get("windows", (None,))))
    fields |= _draw_pair(draw, groups) if pair else draw.choice(RANKS if is_new else RANKS[:-1])
    fields |= {
        "depth": limits.depth or (draw.choice((1, 2)) if is_new else 1),
        "num_blocks": ROOMY_POOL if roomy else _draw_pool(draw, groups),
        "max_num_batched_tokens": draw.choice(BATCHES),
        "max_num_seqs": draw.choice((2, 4, 4, 4)),
        "policy": "priority" if draw.random() < 0.2 else "fcfs",
        "load_failures": "fail" if draw.random() < 0.2 else "recompute",
        "prefix_caching": "unit" in fields or compat.STATE in fields.get("windows", ()) or draw.random() > 0.1,
        "role": "kv_producer" if not roomy and draw.random() < 0.08 else "kv_both",
    }
    # The suite's forward has no draft tokens to verify, which asynchronous scheduling would reserve places for.
    may_draft = (
        is_new and not (pair or roomy) and fields["depth"] == 1 and compat.STATE not in fields.get("windows", ())
    )
    return compat.Shape(**fields, draft=may_draft and draw.random() < 0.2, reuse_ids=limits.reuse_ids)


def _draw_pool(draw: random.Random, groups: int) -> int:
    return draw.choice(POOLS) + 8 * (groups - 1)


def _draw_pair(draw: random.Random, groups: int) -> Fields:
    before, after = draw.choice(PAIRS)
    copies = [{"heads": 1}] if before <= after else []  # vLLM 0.32 refuses more copies than the decoder has ranks
    model = draw.choice([*[{"heads": 2}] * 3, {"heads": 8, "latent": True}, *copies])
    return {"ranks": after, "prefill_engine": (("ranks", before), ("num_blocks", _draw_pool(draw, groups))), **model}
