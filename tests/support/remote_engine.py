"""The smallest engine around the real connector, in a process of its own: for a host that is not this one.

`python -m tests.support.remote_engine MASTER 100 200` lets it answer two prompts, which follow from these numbers, and prints how
many tokens of each came from the store.
"""

import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from tests.support.live import live_engine

LENGTH = 40


def loaded(master: str, prompts: list[int]) -> Iterator[int]:
    """Tokens of each prompt that were loaded. What was computed is in the store afterwards."""
    store: Any = SimpleNamespace(master_address=master)
    with live_engine(store, cache_prefix="hosts") as engine:
        for first in prompts:
            yield engine.serve(str(first), range(first, first + LENGTH))
        engine.assert_outputs()
        engine.assert_idle()


if __name__ == "__main__":
    print(*loaded(sys.argv[1], [*map(int, sys.argv[2:])]))
