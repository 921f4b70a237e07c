"""What the machines draw: moves, each a few actions that belong together, such as a preemption and the traffic after it.

A move looks at the run, so that it names requests and ranks that exist. The caller performs each action before it asks for
the next, and leaves out an action that is impossible by then. Prompts and ids are few, so that things collide.
"""

import itertools
import random
import string
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any

from vllm.v1.request import Request, RequestStatus

from kvledger_conformance.engine import compat
from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.link.link import NOTICES
from kvledger_conformance.store.transfer import PHASES
from kvledger_conformance.suite.proxy import DECODER, PREFILLER, SUFFIX
from kvledger_conformance.suite.traffic import TRAFFIC
from kvledger_conformance.suite.verbs import Driver

Action = tuple[str, dict[str, Any]]
Actions = Iterator[Action]
Place = tuple[str, dict[str, str]]
"""A request's id, and the `_side` on which something shall happen to it."""
Move = Callable[[random.Random, Driver], Actions]

TEXTS = ("abcdef", "abcdef", "abdefg", "bcdefg", "hijklm", "nopqrs")
"""A prompt is the beginning of one of these."""
LENGTHS, LONG = (0, 1, 2, 2, 3, 3, 4, 4, 5, 6), (2, 3, 4, 5, 6)
"""Of prompts, in blocks."""
WARM = "abcd"
ANSWERS = (1, 1, 2, 3, 4, 5, 7, 8, 12)
PACES = ("late", "late", "early", "rush", *(["poll"] if compat.WORKS_DURING_STEPS else []))
LAGS = ("gpu", "gpu", "none", "worker", "rank0", "rank1")
CODES = (-200, -600, -704, -707, -900, -1)
ODD = ("raise", "raise_after", "short", "long", "none")


def _chance(draw: random.Random, share: float) -> bool:
    return draw.random() < share


def _rank(draw: random.Random, run: Driver) -> int:
    return draw.randrange(run.engine.shape.ranks)


def _side(draw: random.Random, run: Driver) -> dict[str, str]:
    """The argument of a verb that can concern either engine of a pair."""
    return {} if run.engine.peer is None else {"side": draw.choice((PREFILLER, DECODER))}


def _names(run: Driver) -> list[str]:
    """The ids of the script's requests, oldest first."""
    return [action["name"] for action in run.script if action["do"] in ("add", "follow")]


def _new_name(draw: random.Random, run: Driver) -> str:
    names = _names(run)
    ended = [name for name in names if name in run.engine.requests and name not in run.engine.scheduler.requests]
    if ended and run.engine.shape.reuse_ids != "never" and _chance(draw, 0.3):
        return draw.choice(ended[-2:])
    return f"r{len(names) + 1}"


def _new_text(run: Driver) -> str:
    """A text that few other requests of the run begin with."""
    first = len(_names(run)) % 20
    return string.ascii_lowercase[first : first + 6][::-1]


# -- requests and steps --------------------------------------------------------


def warm_up(_draw: random.Random, _run: Driver) -> Actions:
    """A prompt is in the store and not in the local cache. The engines of a pair have met."""
    yield "add", {"name": "w", "blocks": WARM, "tail": 1, "tokens": 2}
    yield "finish", {}
    yield "forget", {}


def arrive(draw: random.Random, run: Driver, lengths: tuple[int, ...] = LENGTHS) -> Actions:
    shape = run.engine.shape
    request: dict[str, Any] = {"name": _new_name(draw, run), "tokens": draw.choice(ANSWERS)}
    request |= {"priority": draw.randrange(3)} if shape.policy == "priority" else {}
    earlier = [one for name, one in run.engine.requests.items() if not name.startswith(TRAFFIC)]
    if earlier and lengths is LENGTHS and _chance(draw, 0.25):  # the same prompt, or the conversation's next turn
        one = draw.choice(earlier[-3:])
        keep, new = draw.choice(((one.num_prompt_tokens, 0), (one.num_tokens, 0), (one.num_tokens, draw.randint(1, 5))))
        yield "follow", {**request, "earlier": one.request_id, "keep": keep, "new": new}
        return
    blocks = draw.choice(TEXTS if lengths is LENGTHS else (_new_text(run),))[: draw.choice(lengths)]
    request |= {"blocks": blocks, "tail": draw.randrange(not blocks, 4)}
    room = (shape.max_model_len - len(blocks) * shape.letter - shape.tail_padding) - request["tail"]
    request["tokens"] = min(request["tokens"], room)
    if _chance(draw, 0.2):
        request["stop"] = draw.randint(1, request["tokens"])
    if compat.WORKS_DURING_STEPS and run.engine.peer is None and run.busy and _chance(draw, 0.15):
        request["during"] = True
    yield "add", request


def go_on(draw: random.Random, run: Driver) -> Actions:
    """Steps, or a new request if there is nothing to do."""
    if not run.busy:
        yield from arrive(draw, run)
    if _chance(draw, 0.5):
        yield "steps", {"count": draw.choice((1, 1, 2, 3, 5))}
        return
    timing = {"pace": draw.choice(PACES)} | ({"lag": draw.choice(LAGS)} if run.engine.shape.depth > 1 else {})
    for _ in range(draw.randint(1, 3)):
        yield "step", timing


def hit(draw: random.Random, run: Driver) -> Actions:
    """An earlier prompt comes again, whole or up to a block's end, when the local cache has forgotten it. Its load begins."""
    earlier = [action for action in run.script if action["do"] == "add" and action["blocks"]]
    if not earlier:
        return
    one = draw.choice(earlier)
    yield draw.choice(("uncache", "uncache", "forget")), {}
    prompt = {"blocks": one["blocks"], "tail": draw.choice((one["tail"], 0, 1))}
    yield "add", {"name": _new_name(draw, run), **prompt, "tokens": draw.choice((1, one["tokens"]))}
    yield "until_loading", {}


def drain(_draw: random.Random, _run: Driver) -> Actions:
    yield "finish", {}


def forget(draw: random.Random, run: Driver) -> Actions:
    yield draw.choice(("forget", "forget", "uncache")), _side(draw, run)


def crowd(draw: random.Random, _run: Driver) -> Actions:
    yield "crowd", {"count": draw.randint(1, 4)}


def new_weights(draw: random.Random, run: Driver) -> Actions:
    yield "steps", {"count": 16}
    yield "new_weights", {}
    yield from hit(draw, run)


# -- an event at a stage of a request's life -----------------------------------


def _runs(request: Request) -> bool:
    return request.status is RequestStatus.RUNNING


Stage = Callable[[Request, Engine], object]
STAGES: dict[str, Stage] = {
    "queued": lambda _request, _engine: True,
    "loading": lambda request, _: request.status is RequestStatus.WAITING_FOR_REMOTE_KVS,
    "loaded": lambda request, engine: request.request_id in engine.scheduler.finished_recving_kv_req_ids,
    "within its prompt": lambda request, _: _runs(request),
    "at its prompt's end": lambda request, _: (
        _runs(request) and request.num_computed_tokens >= request.num_prompt_tokens
    ),
    "at a block's end": lambda request, e: (
        request.num_output_tokens and not request.num_computed_tokens % e.shape.block_size
    ),
    "in its last step": lambda request, _: _runs(request) and request.num_output_tokens + 1 >= request.max_tokens,
    "ended": lambda request, _: request.is_finished(),
}
"""Most of these last a step or two, so an event at a random time seldom meets them."""
STAGE_STEPS = 16


def _at_a_stage(
    draw: random.Random, run: Driver, stages: Sequence[str] = tuple(STAGES)
) -> Generator[Action, None, Place]:
    """A request comes, and the engine steps until the request is at a stage."""
    stage, side = draw.choice(stages), _side(draw, run)
    if side and (stage.startswith("load") or _chance(draw, 0.3)):  # most of a request's life is there
        side = {"side": DECODER}
    if not side and (stage.startswith("load") or _chance(draw, 0.2)):
        yield from itertools.takewhile(lambda action: action[0] != "until_loading", hit(draw, run))
    else:
        yield from arrive(draw, run, LONG if _chance(draw, 0.6) else LENGTHS)
    name = _names(run)[-1] if _names(run) else ""
    is_prefiller = side.get("side") == PREFILLER
    engine = run.engines[0] if is_prefiller else run.engine
    for _ in range(STAGE_STEPS):
        request = engine.requests.get(name + SUFFIX * is_prefiller)
        if not run.busy or (request is not None and (request.is_finished() or STAGES[stage](request, engine))):
            break
        yield "step", {}
    return name, side


def abort(draw: random.Random, run: Driver) -> Actions:
    """Of several requests, and more often at an early stage, where a connector has most to undo."""
    for _ in range(draw.randint(1, 3)):
        name, side = yield from _at_a_stage(draw, run, (*tuple(STAGES)[:4], *tuple(STAGES)[:-1]))
        yield "abort", {"name": name, "during": _chance(draw, 0.3), **(side if _chance(draw, 0.25) else {})}
        yield "steps", {"count": draw.randrange(3)}


def abort_any(draw: random.Random, run: Driver) -> Actions:
    if names := _names(run):
        yield "abort", {"name": draw.choice(names[-3:]), "during": _chance(draw, 0.4)}


def preempt(draw: random.Random, run: Driver, *, calmly: bool = False) -> Actions:
    """vLLM preempts the newest request. Then its blocks may be forgotten, and it may be aborted or preempted again."""
    if _chance(draw, 0.4):  # only an older request can push out one that needs no further block
        if run.engine.peer is None:
            yield "add", {"name": _new_name(draw, run), "blocks": "", "tail": 2, "tokens": 20}
        else:
            yield from (("add_directly", {"side": side, "tokens": 20}) for side in (PREFILLER, DECODER))
    name, side = yield from _at_a_stage(draw, run, tuple(STAGES)[3:-1])
    for _ in range(draw.choice((1, 1, 2))):
        yield "preempt", side
        yield "until_preempted", side
        after: list[Action] = [("steps", {"count": 0}), ("uncache", side)]
        if not calmly:
            after += [("forget", {"first": True, **side})] * 2 + [("abort", {"name": name})]
        yield draw.choice(after)
        yield "steps", {"count": draw.randrange(5)}


def preempt_calmly(draw: random.Random, run: Driver) -> Actions:
    """No traffic follows, which would fill the store, and no abort."""
    return preempt(draw, run, calmly=True)


def reset(draw: random.Random, run: Driver) -> Actions:
    _, side = yield from _at_a_stage(draw, run)
    yield "reset", {"running": _chance(draw, 0.7), "connector": not side and _chance(draw, 0.7), **side}


def take_blocks(draw: random.Random, run: Driver) -> Actions:
    """Every free block gets a new owner: other traffic, or a request with a load."""
    _, side = yield from _at_a_stage(draw, run, tuple(STAGES)[3:])
    if _chance(draw, 0.3):
        yield from hit(draw, run)
    else:
        yield "forget", side


# -- the store -----------------------------------------------------------------


def hold_saves(draw: random.Random, run: Driver) -> Actions:
    operation = draw.choice(("save", "save", "put", "copy_out"))
    phase = draw.choice(("before", "before", "after") if operation != "put" else PHASES)
    yield "hold", {"rank": _rank(draw, run), "operation": operation, "phase": phase, "call": True, **_side(draw, run)}


def hold_loads(draw: random.Random, run: Driver) -> Actions:
    operation = draw.choice(("get", "get", "copy_in"))
    phase = draw.choice(("before", "before", "after") if operation != "get" else PHASES)
    yield "hold", {"rank": _rank(draw, run), "operation": operation, "phase": phase, "call": True, **_side(draw, run)}
    yield from hit(draw, run)


def hold_lookups(draw: random.Random, run: Driver) -> Actions:
    """A client may give up while its lookup waits, and try again."""
    if "exists" not in run.world.intercepted:
        return
    yield "hold", {"rank": 0, "operation": "exists", "phase": draw.choice(("before", "after")), "call": True}
    request = {"blocks": draw.choice(TEXTS)[: draw.choice(LONG)], "tail": 1, "tokens": 2}
    for _ in range(draw.randint(1, 3)):
        name = _new_name(draw, run)
        yield "add", {"name": name, **request}
        yield "steps", {"count": draw.randint(1, 2)}
        if _chance(draw, 0.5):
            yield "abort", {"name": name}
            yield "steps", {"count": draw.randrange(2)}
    yield "open", {"operation": "exists"}


def release(draw: random.Random, run: Driver) -> Actions:
    ways: tuple[Action, ...] = (("open", {}), ("open", {"rank": _rank(draw, run)}), ("let_pass", {}))
    yield draw.choice((*ways, ("let_one_pass", {"newest": _chance(draw, 0.5)})))


def fail_loads(draw: random.Random, run: Driver) -> Actions:
    times = draw.choice((1, 1, 1, 2, None))
    if _chance(draw, 0.3):
        yield "lose", {}
    else:
        where = {"rank": draw.choice((None, _rank(draw, run))), "position": draw.choice((None, None, 0, 1, 2))}
        yield "fault", {"operation": "get", "kind": "code", "code": draw.choice(CODES), **where, "times": times}
    yield from hit(draw, run)
    if times is None:
        yield "go_on_failing", {}
        yield "heal", {}


def fail_calls(draw: random.Random, run: Driver) -> Actions:
    """Everything that a store can answer wrongly."""
    fault = {"operation": draw.choice(("put", "put", "get", "exists")), "times": draw.randint(1, 2)}
    if _chance(draw, 0.5):
        yield "fault", {**fault, "kind": draw.choice(ODD), "rank": draw.choice((None, _rank(draw, run)))}
    else:
        yield "fault", {**fault, "kind": "code", "code": draw.choice(CODES), "position": draw.choice((None, 0, 1, 2))}


def evict(draw: random.Random, _run: Driver) -> Actions:
    yield "evict", {"index": draw.randrange(40), "all_ranks": _chance(draw, 0.5)}


def give_up(draw: random.Random, run: Driver) -> Actions:
    """A call times out while its bytes still move."""
    yield "fault", {"operation": draw.choice(("put", "get")), "kind": "late", "rank": _rank(draw, run)}
    yield from hit(draw, run)


def pass_time(draw: random.Random, run: Driver) -> Actions:
    if run.world.moving():
        yield draw.choice((("land", {}), ("wait", {"seconds": draw.choice((5, 15, 45, 90))})))


def damage(draw: random.Random, run: Driver) -> Actions:
    """A request asks for an object that the store has changed."""
    kind = draw.choice(run.target.damages)
    yield "steps", {"count": 16}
    if kind == "stale":
        yield "new_weights", {}
        yield "add", {"name": _new_name(draw, run), "blocks": WARM, "tail": 1, "tokens": 2}
        yield "steps", {"count": 8}
    yield "damage", {"kind": kind, "index": draw.randrange(8), "other": draw.randrange(1024)}
    yield "forget", {}
    yield "add", {"name": _new_name(draw, run), "blocks": WARM, "tail": 1, "tokens": 2}
    yield "step", {}


# -- between two engines -------------------------------------------------------


def _link_call(draw: random.Random, run: Driver) -> str:
    """Engines shake hands only once."""
    have_met = any(one.operation == "connect" and not (one.in_call or one.fault) for one in run.world.transfers)
    return "receive" if have_met or _chance(draw, 0.3) else "connect"


def hold_link(draw: random.Random, run: Driver) -> Actions:
    operation = _link_call(draw, run)
    phase = draw.choice(PHASES) if operation == "receive" else "before"
    yield "hold", {"rank": _rank(draw, run), "operation": operation, "phase": phase}
    yield from arrive(draw, run)
    yield "until_held", {}


def fail_link(draw: random.Random, run: Driver) -> Actions:
    """The next handover fails, and its request may be aborted."""
    fault = {"kind": draw.choice(("code", "raise", "raise_after")), "times": draw.choice((1, 1, 2, 4))}
    yield "fault", {"operation": _link_call(draw, run), "rank": draw.choice((None, _rank(draw, run))), **fault}
    name, _ = yield from _at_a_stage(draw, run, ("queued", "loading", "loaded"))
    if _chance(draw, 0.4):
        yield "abort", {"name": name}
    yield "steps", {"count": draw.choice((2, 4, 8))}


def delay(draw: random.Random, run: Driver) -> Actions:
    """The proxy, or an engine, is slow while a request comes. The decoder's server may refuse the request."""
    yield draw.choice(("delay", "stall")), _side(draw, run)
    yield from arrive(draw, run)
    yield draw.choice((("until_prefilled", {}), ("steps", {"count": draw.randint(1, 4)})))
    if _chance(draw, 0.4) and _names(run):
        yield draw.choice(("reject", "abort")), {"name": _names(run)[-1]}
    if _chance(draw, 0.5):
        yield "resume", {}


def resume(_draw: random.Random, _run: Driver) -> Actions:
    yield "resume", {}


def hinder_notices(draw: random.Random, _run: Driver) -> Actions:
    yield "notices", {"how": draw.choice(("arrive", "wait", *NOTICES))}


def outlast_leases(draw: random.Random, run: Driver) -> Actions:
    if run.busy:
        yield "wait", {"seconds": draw.choice((25, 45, 600, 600))}
        yield "forget", {"side": PREFILLER}


def strand(draw: random.Random, run: Driver) -> Actions:
    """Some requests get stuck on their way to the decoder, each in its own way, and then leases end."""
    for move in draw.sample((hold_link, _forsake, delay, fail_link), draw.randint(1, 3)):
        yield from move(draw, run)
    yield from outlast_leases(draw, run)


def _forsake(draw: random.Random, run: Driver) -> Actions:
    """The client gives up between the two engines."""
    yield "delay", {"side": DECODER}
    yield from arrive(draw, run)
    yield "until_prefilled", {}
    yield from (("abort", {"name": name}) for name in _names(run)[-1:])
    yield "resume", {}
