"""What the machine "whole" draws: an engine, and the requests of its clients."""

import random
from typing import Any, NamedTuple

from kvledger_conformance.engine import compat
from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.store.transfer import PHASES
from kvledger_conformance.suite.moves import Actions
from kvledger_conformance.suite.verbs import Driver

BLOCK = 16
FAMILIES: dict[str, dict[str, Any]] = {
    "attention": {},
    "window": {"windows": (None, 24)},
    "window only": {"windows": (24, 24)},
    "state": {"windows": (None, compat.STATE)},
    "state, hits within a block": {"windows": (None, compat.STATE), "unit": 4},
}


class Models(NamedTuple):
    """Any of these `FAMILIES`, with any of these ways to divide it among ranks."""

    families: tuple[str, ...]
    divisions: tuple[dict[str, Any], ...]


_WINDOWS = ("window", "window only")
_STATES = ("state", "state, hits within a block")
_OWN_HEADS = ({"ranks": 1}, {"ranks": 1}, {"ranks": 2}, {"ranks": 2, "heads": 4})
_COPIED_HEADS = ({"ranks": 2, "heads": 1}, {"ranks": 4, "heads": 2})
_MLA = ({"ranks": 2, "heads": 8, "latent": True},)
_MORE_HEADS_IN_WINDOWS = (
    {"ranks": 2, "heads": 1, "window_heads": 2},
    {"ranks": 4, "heads": 1, "window_heads": 2},
    {"ranks": 4, "heads": 2, "window_heads": 4},
)
TURNS = (
    Models(_STATES, _COPIED_HEADS),  # as Qwen3-Next
    Models(("window",), _MORE_HEADS_IN_WINDOWS),  # as MiMo-V2
    Models(("attention",), (*_OWN_HEADS, *_COPIED_HEADS, *_MLA)),
    Models(_WINDOWS, (*_OWN_HEADS, *_COPIED_HEADS)),
    Models(_STATES, (*_OWN_HEADS, *_MLA, *_MLA)),  # with MLA as Kimi K3
)
"""The machine's runs take these in turn. A short search builds few engines, and chance alone would leave kinds out."""
FIRST_REQUESTS, LAST_REQUESTS = 24, 8
HANG_STEPS = 40


def draw_shape(
    draw: random.Random, variants: tuple[tuple[str, Any], ...], reuse_ids: str, turn: int | None = None
) -> compat.Shape:
    """An engine for one of the models of a turn, or of any turn.

    The pool is so large that no save is left out for lack of room. The clients empty the local cache with `forget`.
    """
    models = draw.choice(TURNS) if turn is None else TURNS[turn % len(TURNS)]
    family = FAMILIES[draw.choice(models.families)]
    # The suite's forward has no draft tokens to verify, which asynchronous scheduling would reserve places for.
    draft = compat.STATE not in family.get("windows", ()) and draw.random() < 0.3
    return compat.Shape(
        **family,
        **draw.choice(models.divisions),
        draft=draft,
        depth=1 if draft or compat.RELEASE < compat.DEPTH_FROM else draw.choice((1, 2)),
        policy=draw.choice(("fcfs", "fcfs", "priority")),
        max_num_batched_tokens=draw.choice((64, 256, 256)),
        settings=tuple(dict(draw.sample(variants, min(len(variants), draw.choice((0, 0, 1, 1, 2))))).items()),
        block_size=BLOCK,
        max_model_len=16 * BLOCK,
        num_blocks=300,
        token_s=0.001,
        reuse_ids=reuse_ids,
    )


def traits(shape: compat.Shape) -> list[str]:
    """What was drawn, for the tally."""
    family = "state" if compat.STATE in shape.windows else "window" if shape.windows else "attention"
    family += " only" if shape.windows and all(shape.windows) else ", hits within a block" if shape.unit else ""
    settings = [name for name, _ in shape.settings] or ["default settings"]
    has_copies = shape.copies(0) > 1
    facts = {
        "draft": shape.draft,
        "MLA": shape.latent,
        "copied heads": has_copies,
        "state beside copied heads": has_copies and compat.STATE in shape.windows,
        "more heads in windows": shape.window_heads > shape.heads,
    }
    true = [name for name, holds in facts.items() if holds]
    return [family, shape.policy, f"depth {shape.depth}", f"{shape.ranks} rank(s)", *settings, *true]


def clients(draw: random.Random, engine: Engine, requests: int) -> Actions:
    """Requests that overlap, so the engine stays busy. The caller performs each action before it asks for the next."""
    for _ in range(requests):
        if draw.random() < 0.6:
            yield "forget", {}
        name = f"c{len(engine.all_requests())}"
        answer = {"tokens": draw.choice((1, 2, 4, 8, BLOCK + 2)), "priority": draw.randrange(3)}
        yield "follow", {"name": name, **_prompt(draw, engine), **answer}
        yield "steps", {"count": draw.choice((0, 1, 2, 2, 3, 6))}
        if draw.random() < 0.1:
            yield "abort", {"name": draw.choice(list(engine.requests)[-3:]), "during": draw.random() < 0.5}


def some_clients(draw: random.Random, run: Driver) -> Actions:
    return clients(draw, run.engine, draw.randint(1, 6))


def hang_under_load(draw: random.Random, run: Driver) -> Actions:
    """Requests wait until a time limit ends their loads. Only rank 0 loads in every model, so mostly that one hangs."""
    rank, phase = draw.choice(
        ((0, "before"), (0, "before"), (draw.randrange(run.engine.shape.ranks), draw.choice(PHASES)))
    )
    where = {"rank": rank, "operation": "get"}
    yield "hold", {**where, "phase": phase, "call": True}
    yield "forget", {}
    yield from clients(draw, run.engine, 3)
    yield "steps", {"count": HANG_STEPS}
    yield "open", where


def _prompt(draw: random.Random, engine: Engine) -> dict[str, Any]:
    """A new prompt, or one that has much in common with an earlier request. A third of the cuts are at a block's end."""
    ended = [request for request in engine.requests.values() if request.is_finished()]
    if not ended or draw.random() < 0.25:
        return {"earlier": "", "keep": 0, "new": _aligned(draw, draw.randint(8 * BLOCK, 12 * BLOCK))}
    earlier = draw.choice(ended if draw.random() < 0.8 else list(engine.requests.values()))
    length = earlier.num_prompt_tokens
    cut = _aligned(draw, draw.randint(length // 2, length))
    keep, new = draw.choice(
        (
            (length, 0),  # the same prompt
            (cut, 0),  # a shorter prompt
            (cut, draw.randint(1, BLOCK)),  # a shared prefix, and another question
            (length, draw.randint(1, 2 * BLOCK)),  # a longer prompt
            (earlier.num_tokens, draw.randint(1, BLOCK)),  # the next turn
        )
    )
    return {"earlier": earlier.request_id, "keep": keep, "new": new}


def _aligned(draw: random.Random, tokens: int) -> int:
    return tokens // BLOCK * BLOCK if draw.random() < 1 / 3 else tokens
