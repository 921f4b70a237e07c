"""Wrong KV that is vLLM's fault, although the connector has done its part.

The suite goes by what it has seen, and not by the scenario or the release: it notes the wrong cells that such a bug leaves in
a block. A request that later reads one of these very cells is vLLM's victim. Any other wrong cell is the connector's.
"""

from collections.abc import Iterable

from kvledger_conformance.engine.memory import Rank

KEEPS_FAILED_LOAD = (
    "the connector reported the blocks of a failed synchronous load in time, but vLLM's scheduler went on using them"
)
FREES_UNDER_A_STEP = (
    "for a kv_producer, vLLM's scheduler gives a block to a load while a step in flight still writes it"
)
GOES_BACK_TO_NO_BLOCK = (
    "after a failed load, vLLM's scheduler goes back to tokens whose sliding window it has given no blocks"
)
REPEATS_LAST_TOKEN = (
    "after a hit of a whole prompt, vLLM's scheduler computes its last token again, and has no block for the first token "
    "of that token's sliding window"
)


class VllmBugs:
    """The wrong cells that vLLM has left in the blocks of one engine. `incarnation` counts how often each block was given out."""

    def __init__(self, incarnation: dict[int, int]) -> None:
        self._incarnation = incarnation
        self._left: dict[tuple[int, int, int], str] = {}

    def note(self, rank: Rank, blocks: Iterable[int], bug: str) -> None:
        """A bug has left its cells in these blocks."""
        for block in blocks:
            for cells in rank.cells.values():
                self._left |= {(block, self._incarnation.get(block, 0), cell): bug for cell in cells[block].tolist()}

    def behind(self, block: int, cell: int) -> str:
        """The bug that has left this wrong cell in a block; empty if none has."""
        return self._left.get((block, self._incarnation.get(block, 0), cell), "")
