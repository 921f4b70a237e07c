"""Reads again what Mooncake's SSD tier has refused. There one object can fail the other objects of its call."""

import time
from collections.abc import Callable

from kvledger.mooncake.codes import BAD_FILE, Code
from kvledger.runtime.clock import running_time

FULL_BUFFER_S, FULL_BUFFER_PAUSE_S = 2.0, 0.02
"""How long a get waits for room for one object in the buffer of an owner's SSD tier, and how often it asks."""

Get = Callable[[list[int]], list[int]]
"""Repeats a get for the objects at these positions."""


def get_again(get: Get, codes: list[int]) -> None:
    """Put new answers into `codes` for the objects that may have failed only because of other objects."""
    _get_in_smaller_calls(get, codes)
    suspects = [i for i, code in enumerate(codes) if code in BAD_FILE]
    for i in suspects if len(suspects) > 1 else ():
        (codes[i],) = get([i])


def _get_in_smaller_calls(get: Get, codes: list[int]) -> None:
    """Ask again for the objects that had no room in their owner's buffer.

    All ranks share that buffer, and a call needs room for all its objects. A refused call has moved no byte.
    """
    waiting = [i for i, code in enumerate(codes) if code == Code.BUFFER_OVERFLOW]
    per_call = max(1, len(waiting) // 2)
    deadline = running_time() + FULL_BUFFER_S
    while waiting and running_time() < deadline:
        asked = waiting[:per_call]
        answers = get(asked)
        for i, answer in zip(asked, answers, strict=True):
            codes[i] = answer
        waiting = [i for i in waiting if codes[i] == Code.BUFFER_OVERFLOW]
        if any(answer < 0 and answer != Code.BUFFER_OVERFLOW and answer not in BAD_FILE for answer in answers):
            return  # the store has another fault, and more calls would only take time
        if Code.BUFFER_OVERFLOW not in answers:
            deadline = running_time() + FULL_BUFFER_S
        elif per_call > 1:
            per_call //= 2
        else:
            time.sleep(FULL_BUFFER_PAUSE_S)
