"""The requests of a trace, as a replay sends them."""

import heapq
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.replay.arrival import BLOCK_TOKENS, Arrival
from kvledger.sizing.format import Line
from kvledger.sizing.reading import FORMAT, TraceError, texts
from kvledger.sizing.sample import Request, Sample


@dataclass(frozen=True, slots=True)
class Trace:
    """The requests of a file in the order of their arrival."""

    name: str
    arrivals: Sequence[Arrival]

    def sample(self) -> Sample:
        """For the calculation of `kvledger plan`."""
        lines = (
            Line(timestamp=1000 * one.at_s, input_length=one.tokens, output_length=0, hash_ids=list(one.blocks))
            for one in self.arrivals
        )
        return Sample([Request.of(line) for line in lines])


def read(path: Path, most_requests: int | None = None) -> Trace:
    """The earliest requests of a file. Checks the whole file, and raises TraceError."""
    lines = (text.parse(BLOCK_TOKENS) for text in texts(path, partial(print, file=sys.stderr), lambda _: None))
    earliest = heapq.nsmallest(most_requests or sys.maxsize, lines, key=lambda line: line.timestamp)
    if not any(line.hash_ids for line in earliest):
        raise TraceError(path, 0, "file", f"has no prompt of {BLOCK_TOKENS} tokens or more to replay", FORMAT)
    return Trace(path.name, [_arrival(line) for line in earliest])


def _arrival(line: Line) -> Arrival:
    ids = [number % (1 << 64) for number in line.hash_ids]
    return Arrival(line.timestamp / 1000, ids, line.output_length, line.input_length % BLOCK_TOKENS)
