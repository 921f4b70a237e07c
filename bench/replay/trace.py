"""The requests of a trace, as a replay sends them."""

import itertools
import sys
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.replay.arrival import BLOCK_TOKENS, Arrival
from kvledger.analysis.sizing.reading import FORMAT, TraceError
from kvledger.analysis.sizing.routing import Routing, route
from kvledger.analysis.sizing.trace import Request, read_trace
from kvledger.analysis.sizing.traffic import Traffic


@dataclass(frozen=True, slots=True)
class Trace:
    """The requests of a file in the order of their arrival."""

    name: str
    arrivals: Sequence[Arrival]

    def traffic(self) -> Traffic:
        """For the calculation of `kvledger plan`."""
        return Traffic(len(self.arrivals), lambda number: _request(self.arrivals[number]))

    def targets(self, routing: str, engines: int) -> list[str]:
        """The number of each request's engine, as `kvledger plan` chooses it."""
        return route(self.traffic(), Routing(routing), [str(number) for number in range(engines)])


def read(path: Path, most_requests: int | None = None) -> Trace:
    """The earliest requests of a file. Checks the whole file, and raises TraceError."""
    with read_trace([path], BLOCK_TOKENS) as trace:
        arrivals = [_arrival(request) for request in itertools.islice(trace, most_requests)]
    for warning in trace.warnings:
        print(warning, file=sys.stderr)
    if not any(one.blocks for one in arrivals):
        raise TraceError(path, 0, "file", f"has no prompt of {BLOCK_TOKENS} tokens or more to replay", FORMAT)
    return Trace(path.name, arrivals)


def _arrival(request: Request) -> Arrival:
    blocks, rest = divmod(request.tokens, BLOCK_TOKENS)
    ids = array("Q", request.ids).tolist()
    return Arrival(request.at_ms / 1000, ids[:blocks], request.output_tokens, rest, request.session)


def _request(arrival: Arrival) -> Request:
    ids = array("Q", arrival.blocks).tobytes()
    return Request(1000 * arrival.at_s, "", arrival.tokens, 0, BLOCK_TOKENS, ids, session=arrival.session)
