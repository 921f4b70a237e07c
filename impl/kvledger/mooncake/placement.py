"""Which memory owners a put prefers, so that the blocks of a conversation lie together.

A hit ends at the first missing block. If Mooncake spreads blocks at random, one lost owner breaks nearly every prompt.
A new conversation goes to the rank's own host while that host has room, because its hits then cross no network.
A preference is only a hint: if the preferred owners are full or gone, Mooncake takes any other owner.
"""

import json
import logging
import math
from collections.abc import Callable, Container
from concurrent.futures import wait
from typing import NamedTuple

from xxhash import xxh3_64_intdigest as xxh3

from kvledger.errors import StoreError
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.master_http import read_page
from kvledger.runtime.background import call_in_thread
from kvledger.runtime.clock import real_time

logger = logging.getLogger(__name__)

REFRESH_S = 5.0
TIMEOUT_S = 2.0
MOST_PREFERRED = 16
MOST_REMEMBERED = 1024
FULL = 0.88
"""The master evicts when all owners together are at 86.5 %, and one owner can refuse puts from 89 % on."""
UNPLACED = (
    "kvledger: the blocks of a prompt spread over all memory owners, so one lost owner costs most hits: %s. "
    "Set master_http to host:port of the master's --metrics_port"
)


class Segment(NamedTuple):
    """The memory of one owner. A put names the owner by `name`, and the master describes a copy by `endpoint`."""

    name: str
    endpoint: str
    size: int
    is_full: bool = False

    @property
    def host(self) -> str:
        return self.name.rpartition(":")[0]


def read_segments(address: str) -> list[Segment]:
    """The owners that take puts, sorted by name. Raises StoreError."""
    page = read_page(address, "get_segments_detail", timeout_s=TIMEOUT_S)
    try:
        usable = [one for one in json.loads(page)["segments"] if one["status"] == "OK" and one["size_bytes"] > 0]
        return sorted(
            Segment(
                str(one["segment_name"]),
                str(one["te_endpoint"]),
                one["size_bytes"],
                one.get("allocator_used_bytes", 0) > FULL * one["size_bytes"],
            )
            for one in usable
        )
    except (ValueError, LookupError, TypeError) as error:
        raise StoreError("get_segments_detail", None, f"{address} gives no list of owners ({error!r:.200})") from error


def order_of_owners(
    segments: list[Segment], home: bytes, endpoint: str, shard: int, own: Container[str] = ()
) -> tuple[str, ...]:
    """The names of the owners, best first: all owners of one host, and then those of other hosts.

    The host is that of `endpoint`, or else that of the `own` owners if one of them has room. Otherwise it follows from `home`
    by weighted rendezvous hashing, on which all ranks agree.
    Each shard begins at another owner of that host, because one owner serves TCP with one thread.
    """

    def score(segment: Segment) -> tuple[bool, int, float]:
        draw = (xxh3(home + segment.name.encode()) >> 12) + 0.5
        at_home = 0 if segment.name not in own else -1 if segment.is_full else 1
        return segment.endpoint == endpoint, at_home, segment.size / -math.log(draw / 2**52)

    ranked = sorted(segments, key=score, reverse=True)
    near = [one for one in segments if (one.host, one.name in own) == (ranked[0].host, ranked[0].name in own)]
    first = (near.index(ranked[0]) + shard) % len(near)
    order = near[first:] + near[:first] + [one for one in ranked[: len(near) + MOST_PREFERRED] if one not in near]
    return tuple(one.name for one in order[:MOST_PREFERRED])


class Placement:
    """For the one thread of a rank that puts. `address` is the master's HTTP port, which another thread asks.

    `own` gives the owners whose memory the rank sees.
    """

    def __init__(
        self, address: str, client: StoreClient, shard: int, own: Callable[[], Container[str]] = frozenset
    ) -> None:
        self._own = own
        self._address = address
        self._client = client
        self._shard = shard
        self._segments: list[Segment] = []
        self._chosen: dict[tuple[bytes, str], tuple[str, ...]] = {}
        self._told = False
        self._ask()
        wait([self._answer], TIMEOUT_S)

    def owners(self, home: bytes, beside: str) -> tuple[str, ...]:
        """The preference for new blocks that start with the block `home`, and follow the object `beside` if that is given."""
        self._renew()
        if len(self._segments) < 2 or not home:
            return ()
        if (home, beside) not in self._chosen:
            if len(self._chosen) >= MOST_REMEMBERED:
                self._chosen.clear()
            # Mooncake logs an error when it is asked for the place of a missing object.
            there = beside and self._client.exists([beside]) == [1]
            endpoint = self._client.locate([beside])[0].endpoint if there else ""
            self._chosen[home, beside] = order_of_owners(self._segments, home, endpoint, self._shard, self._own())
        return self._chosen[home, beside]

    def _ask(self) -> None:
        self._asked_at = real_time()
        self._answer = call_in_thread("kvledger-owners", lambda: read_segments(self._address))

    def _renew(self) -> None:
        if not self._answer.done():
            return
        if (error := self._answer.exception()) is None:
            before, self._segments = self._segments, self._answer.result()
            if [one.name for one in before] != [one.name for one in self._segments]:
                self._chosen.clear()
        elif not self._segments and not self._told:
            self._told = True
            logger.info(UNPLACED, getattr(error, "remedy", error))
        if real_time() > self._asked_at + REFRESH_S:
            self._ask()
