"""A stand-in for Mooncake's `TransferEngine`, as far as vLLM uses it. Its writes and reads move real bytes over a `Link`.

Names, arguments and answers are those of Mooncake 0.3.15; a differential test compares the two call by call.
"""

import contextlib
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError
from typing import Any

from kvledger_conformance.link.link import Link, LinkError, Move
from kvledger_conformance.stream import HOLD_TIMEOUT_S

OK, FAILED, INVALID_ARGUMENT, NOT_REGISTERED, OVERLAPPED = 0, -1, -1, -3, -7
TRANSFER_TIMEOUT_S = 30.0
"""Mooncake's default for `MC_TRANSFER_TIMEOUT`."""
Numbers = Sequence[int]


class Network:
    """The transfer engines that can reach each other, and the calls in which they wait."""

    def __init__(self, link: Link, clock: Callable[[], float]) -> None:
        self.engines: dict[str, TransferEngine] = {}
        """By "host:port"."""
        self._link, self._clock = link, clock
        self._deadlines: dict[Future[int], float] = {}

    def move(self, pieces: Sequence[tuple[int, int, int]]) -> int:
        """Copy (source, destination, size), and wait for the end or for the time limit."""
        try:
            move = self._link.post(
                sorted(pieces)
            )  # vLLM's order is that of a set, and half of a move must be the same half
        except LinkError:
            return FAILED
        answer: Future[int] = Future()
        self._deadlines[answer] = self._clock() + TRANSFER_TIMEOUT_S
        threading.Thread(target=_run, args=(move, answer), name="mooncake", daemon=True).start()
        try:
            return answer.result(HOLD_TIMEOUT_S)
        finally:
            del self._deadlines[answer]

    def give_up_overdue(self) -> bool:
        """Fail the calls that are past their time limit, if there are any. As with Mooncake, their bytes still move."""
        overdue = [answer for answer, deadline in self._deadlines.copy().items() if deadline <= self._clock()]
        for answer in overdue:
            _answer(answer, FAILED)
        return bool(overdue)


def _run(move: Move, answer: Future[int]) -> None:
    try:
        move.run()
    except LinkError:
        _answer(answer, FAILED)
    else:
        _answer(answer, OK)


def _answer(answer: Future[int], code: int) -> None:
    with contextlib.suppress(InvalidStateError):  # the first answer counts
        answer.set_result(code)


class TransferEngine:
    """Takes the place of `mooncake.engine.TransferEngine`. Bind `network` with `functools.partial`."""

    def __init__(self, network: Network) -> None:
        self._network, self._port = network, 0
        self._registered: dict[int, int] = {}
        """Sizes by address."""

    def initialize(self, local_hostname: str, metadata_server: str, protocol: str, device_name: str, /) -> int:
        del metadata_server, protocol, device_name
        self._port = len(self._network.engines) + 1
        self._network.engines[f"{local_hostname}:{self._port}"] = self
        return OK

    def get_rpc_port(self) -> int:
        return self._port

    # -- memory ------------------------------------------------------------

    def batch_register_memory(self, buffer_addresses: Numbers, capacities: Numbers) -> int:
        """All of the regions, or none."""
        registered = dict(self._registered)
        for address, size in zip(buffer_addresses, capacities, strict=True):
            if not size:
                return INVALID_ARGUMENT
            if any(begin < address + size and address < begin + length for begin, length in registered.items()):
                return OVERLAPPED
            registered[address] = size
        self._registered = registered
        return OK

    def batch_unregister_memory(self, buffer_addresses: Numbers) -> int:
        sizes = [self._registered.pop(address, None) for address in buffer_addresses]
        return NOT_REGISTERED if None in sizes else OK

    def _holds(self, address: int, size: int) -> bool:
        return any(begin <= address and address + size <= begin + length for begin, length in self._registered.items())

    # -- transfers ---------------------------------------------------------

    def batch_transfer_sync_write(
        self, target_hostname: str, buffers: Numbers, peer_buffer_addresses: Numbers, lengths: Numbers
    ) -> int:
        if not self._is_valid(target_hostname, buffers, peer_buffer_addresses, lengths):
            return FAILED
        return self._move(buffers, peer_buffer_addresses, lengths)

    def batch_transfer_sync_read(
        self, target_hostname: str, buffers: Numbers, peer_buffer_addresses: Numbers, lengths: Numbers
    ) -> int:
        if not self._is_valid(target_hostname, buffers, peer_buffer_addresses, lengths):
            return FAILED
        return self._move(peer_buffer_addresses, buffers, lengths)

    def batch_transfer_sync_write_arrays(
        self, target_hostname: str, buffers: Any, peer_buffer_addresses: Any, lengths: Any
    ) -> int:
        """Takes NumPy's arrays."""
        columns = (column.tolist() for column in (buffers, peer_buffer_addresses, lengths))
        return self.batch_transfer_sync_write(target_hostname, *columns)

    def _is_valid(self, peer_name: str, here: Numbers, there: Numbers, sizes: Numbers) -> bool:
        """Both ends must be registered. That is the rule of RDMA, which vLLM uses by default."""
        peer = self._network.engines.get(peer_name)
        if peer is None or not len(here) == len(there) == len(sizes):
            return False
        return all(map(self._holds, here, sizes)) and all(map(peer._holds, there, sizes))  # noqa: SLF001

    def _move(self, sources: Numbers, destinations: Numbers, sizes: Numbers) -> int:
        return self._network.move(list(zip(sources, destinations, sizes, strict=True))) if sizes else OK
