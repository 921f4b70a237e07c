"""The network between a prefiller and a decoder. A script can stall or fail what moves on it, and delay or lose its notices."""

import ctypes
import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvledger_conformance.store.transfer import PREFILL, ScriptedError, Transfer
from kvledger_conformance.store.world import World

NOTICES = ("arrive", "wait", "lost", "refused")
"""What can happen to notices."""


class LinkError(ScriptedError, OSError):
    """A call of the link fails, because a script says so."""


class Piece(NamedTuple):
    """Bytes that move from one address to another."""

    source: int
    destination: int
    size: int


class Link:
    """One pair's link. A target gets it as `setup.link`, and builds the stand-in for its transport on it."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.notices = "arrive"
        """One of `NOTICES`."""
        self.hindered_notices = 0
        self.is_shut = False
        self.lock = threading.RLock()
        self._waiting: list[Callable[[], object]] = []

    def connect(self) -> None:
        """A rank meets a rank of the other engine. Raises LinkError."""
        client = self.world.caller().removeprefix(PREFILL).replace("lookup", "rank0")
        transfer = self.world.begin(client, "connect", [], [])
        try:
            self.world.wait_at(transfer, "before")
            if transfer.fault is not None:
                raise LinkError("scripted: the other engine cannot be reached")
        finally:
            self.world.end(transfer)

    def move(self, pieces: Sequence[tuple[int, int, int]]) -> None:
        """Copy (source, destination, size) between the engines, whichever of them asks. Raises LinkError."""
        self.post(pieces).run()

    def post(self, pieces: Sequence[tuple[int, int, int]]) -> "Move":
        """Begin a move. From now on it counts as in flight, until its `run` returns. Raises LinkError."""
        return Move(self, [Piece(*map(int, piece)) for piece in pieces])

    def notice(self, deliver: Callable[[], object]) -> None:
        """A short message for the other engine: `deliver` is called now, later or never. Raises LinkError."""
        with self.lock:
            self.hindered_notices += self.notices != "arrive"
            if self.notices == "refused":
                raise LinkError("scripted: the notice cannot be sent")
            if self.notices == "wait":
                self._waiting.append(deliver)
            elif self.notices == "arrive":
                deliver()

    def treat_notices(self, how: str) -> None:
        """What happens to notices from now on. Those that have waited arrive."""
        with self.lock:
            self.notices, waiting, self._waiting = how, self._waiting, []
            for deliver in waiting:
                deliver()

    def shut(self) -> None:
        """The run is over, and the engines' memory may go."""
        with self.lock:
            self.is_shut = True


class Move:
    """Bytes on their way. Each engine watches its own end: a "send" that reads memory, and a "receive" that writes."""

    def __init__(self, link: Link, pieces: list[Piece]) -> None:
        self._link, self._pieces = link, pieces
        self._receive = self._begin("receive", [(one.destination, one.size) for one in pieces], "rank0")
        self._send = self._begin("send", [(one.source, one.size) for one in pieces], PREFILL + "rank0")
        self._send.partner = self._receive
        if self._receive.fault is not None and self._receive.fault.kind == "raise":
            self._end()
            raise LinkError("scripted: the transfer cannot begin")

    def _begin(self, operation: str, segments: list[tuple[int, int]], otherwise: str) -> Transfer:
        """Memory outside the KV caches, such as a staging buffer, is booked on the client `otherwise`."""
        world = self._link.world
        owner = world.owner_of(segments[0][0]) if segments else None
        return world.begin(owner or otherwise, operation, [""], [segments])

    def run(self) -> None:
        """Wait until the script lets the bytes move, and move them. Raises LinkError."""
        world, receive, half = self._link.world, self._receive, len(self._pieces) // 2
        receive.thread = threading.get_ident()
        try:
            world.wait_at(receive, "before")
            self._copy(self._pieces[:half])
            world.wait_at(receive, "during")
            if receive.fault is not None and receive.fault.kind == "code":
                raise LinkError("scripted: the transfer has failed halfway")
            self._copy(self._pieces[half:])
            self._end()  # from here on, only the news of its end can be late
            world.wait_at(receive, "after")
            if receive.fault is not None:
                raise LinkError("scripted: the transfer has failed at its end")
        finally:
            self._end()

    def _copy(self, pieces: list[Piece]) -> None:
        with self._link.lock:
            if self._link.is_shut:
                raise LinkError("the engines have shut down")
            for source, destination, size in pieces:
                ctypes.memmove(destination, source, size)

    def _end(self) -> None:
        self._link.world.end(self._send)
        self._link.world.end(self._receive)
