"""The turns of a long conversation hit in vLLM's own cache, beside requests that decode. The engine has eight ranks."""

import gc
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from bench.node.cases import Case, Figure
from bench.node.engine import Node, shape_of, tokens

TURN_TOKENS, TURNS, PAUSE_S = 1024, 5, 0.2
"""A round has so many turns, each after a pause."""
DECODING = 16
STEP_S, TOKEN_S = 0.01, 20e-6


def measure(stack: ExitStack, case: Case) -> Iterator[Figure]:
    count = TURNS * case.rounds
    longest = case.tokens + (count + 2) * TURN_TOKENS
    shape = shape_of(replace(case.model, layers=2), ranks=8, block=case.block, longest=longest, cached=3)
    node, chat = Node(stack, case.side, shape), tokens(longest)
    # vLLM's front end hashes the prompts, so that time does not count here.
    first, *turns = (node.request(chat[: case.tokens + 1 + number * TURN_TOKENS]) for number in range(count + 1))
    node.scheduler.add_request(first)
    node.drain()
    for _ in range(DECODING):
        node.add(tokens(8), 4000)
    gc.freeze()
    node.step_s, node.token_s = STEP_S, TOKEN_S
    _pause(node, PAUSE_S)
    node.idle_s.clear()
    waits = []
    for begin in range(0, count, TURNS):
        waits += [_turn(node, turns[begin + number], (number + 0.5) / TURNS) for number in range(TURNS)]
        yield Figure("first token of a turn from vLLM's own cache", "ms", 1e3 * statistics.median(waits[-TURNS:]))
    yield Figure("first token of the slowest turn", "ms", 1e3 * max(waits))
    idle_s = statistics.quantiles(node.idle_s, n=100, method="inclusive")[-1]
    yield Figure("p99 of the other requests' steps", "ms", 1e3 * (STEP_S + idle_s))


def _pause(node: Node, seconds: float) -> None:
    until = time.perf_counter() + seconds
    node.run_until(lambda: time.perf_counter() >= until)


def _turn(node: Node, request: Any, phase: float) -> float:
    """The time to the first token. The request has arrived during the last step, and `phase` says how long before its end."""
    arrived_at = time.perf_counter() - phase * STEP_S
    node.scheduler.add_request(request)
    node.run_until(lambda: request.num_output_tokens > 0)
    waited_s = time.perf_counter() - arrived_at
    node.require_hit(request, request.num_prompt_tokens - TURN_TOKENS - 1)
    _pause(node, PAUSE_S)
    return waited_s
