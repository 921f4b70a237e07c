"""The judge for lost hits: with a working store that has room, a busy engine stores as much as a calm one.

The calm engine has the same connector and model, and gets the same requests one after the other. So the judge needs to know
nothing of what a connector chooses to store.
"""

import dataclasses

from kvledger_conformance.engine import compat
from kvledger_conformance.properties import Impossible, Violation
from kvledger_conformance.suite.verbs import Driver


def calm(shape: compat.Shape) -> compat.Shape:
    """This engine with one step in flight, and a batch that takes any prompt whole."""
    return dataclasses.replace(shape, depth=1, max_num_batched_tokens=shape.max_model_len)


def compared(busy: Driver, calm: Driver) -> str:
    """Give the calm engine the requests whose hits the busy one has counted. Returns the first loss in words, if there is one."""
    try:
        for number, request in enumerate(busy.hits):
            calm.engine.add(str(number), list(request.prompt), len(request.answer))
            calm.do("finish")
        calm.do("count_hits")
    except (Violation, Impossible):
        return ""  # there is nothing to compare with, and other runs find this breach
    calm.hits, expected_hits = [], calm.hits  # no further engine follows this one
    if not 0 < expected_hits[0].tokens <= busy.hits[0].tokens:
        return ""  # the store has no room
    for found, expected in zip(busy.hits, expected_hits, strict=True):
        if found.tokens < expected.tokens:
            return (
                f"{found.name} comes again with its answer and loads {found.tokens} tokens, but it loads {expected.tokens} "
                "if an engine with one step in flight has served the same requests one by one"
            )
    return ""
