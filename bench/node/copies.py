"""How many tokens a turn copies off the GPU, while many long conversations stay in vLLM's cache."""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace

from bench.node.cases import Case, Figure
from bench.node.engine import Node, shape_of, tokens
from bench.node.turns import TURN_TOKENS

CHATS, TURNS = 20, 2
"""So many conversations fit into the cache of Llama 3.1 70B on eight H200."""


def measure(stack: ExitStack, case: Case) -> Iterator[Figure]:
    longest = case.tokens + (TURNS + 2) * TURN_TOKENS
    shape = shape_of(replace(case.model, layers=2), ranks=1, block=case.block, longest=longest, cached=CHATS)
    node, chats = Node(stack, case.side, shape), [tokens(case.tokens) for _ in range(CHATS)]
    for turn in range(TURNS + 1):
        node.saved_blocks = 0
        for chat in chats:
            chat.extend(tokens(TURN_TOKENS))
            request = node.add(chat)
            node.drain()
            node.require_hit(request, len(chat) - TURN_TOKENS if turn else 0)
        if turn:
            name = f"copied off the GPU for a turn of {TURN_TOKENS:,}"
            yield Figure(name, "tokens", node.saved_blocks * case.block, CHATS)
