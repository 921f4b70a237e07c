"""The stand-in for Mooncake's transfer engine answers as the real one does: one script of calls on both."""

import functools
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

from kvledger_conformance.engine.engine import VirtualClock
from kvledger_conformance.link.link import Link
from kvledger_conformance.link.mooncake import FAILED, OK, TRANSFER_TIMEOUT_S, Network, TransferEngine
from kvledger_conformance.store.transfer import Fault
from kvledger_conformance.store.world import World
from tests.support.limits import HANG_S

HOST, SIZE = "127.0.0.1", 4096


class End:
    """An engine and its memory, of which the script registers the first half."""

    def __init__(self, engine: Any, first_byte: int) -> None:
        self.engine = engine
        assert engine.initialize(HOST, "P2PHANDSHAKE", "tcp", "") == OK
        self.name = f"{HOST}:{engine.get_rpc_port()}"
        self.memory = ((first_byte + np.arange(2 * SIZE)) % 251).astype(np.uint8)
        self.at: int = self.memory.ctypes.data

    def register(self, *regions: tuple[int, int]) -> Any:
        return self.engine.batch_register_memory(
            [self.at + begin for begin, _ in regions], [size for _, size in regions]
        )

    def unregister(self, begin: int) -> Any:
        return self.engine.batch_unregister_memory([self.at + begin])

    def transfer(self, how: str, peer: "End", here: list[int], there: list[int], sizes: list[int]) -> Any:
        columns: list[Any] = [[self.at + one for one in here], [peer.at + one for one in there], sizes]
        if how.endswith("arrays"):
            columns = [np.array(column, dtype=np.uint64) for column in columns]
        return getattr(self.engine, f"batch_transfer_sync_{how}")(peer.name, *columns)


SCRIPT: dict[str, Callable[[End, End], Any]] = {
    "register": lambda a, b: (a.register((0, SIZE)), b.register((0, SIZE // 2), (SIZE // 2, SIZE // 2))),
    "register twice": lambda a, b: a.register((0, SIZE)),
    "register an overlap": lambda a, b: a.register((SIZE - 1, 8)),
    "register two that overlap": lambda a, b: a.register((SIZE, 16), (SIZE + 8, 16)),
    "a refused batch has left nothing": lambda a, b: (a.register((SIZE, 16)), a.unregister(SIZE)),
    "register no bytes": lambda a, b: a.register((SIZE, 0)),
    "register nothing": lambda a, b: a.register(),
    "unregister what is not": lambda a, b: a.unregister(SIZE + 64),
    "write": lambda a, b: a.transfer("write", b, [0], [64], [32]),
    "write in parts": lambda a, b: a.transfer("write", b, [100, 300], [3000, 200], [10, 20]),
    "write arrays": lambda a, b: a.transfer("write_arrays", b, [500, 700], [900, 600], [8, 16]),
    "write to the last byte": lambda a, b: a.transfer("write", b, [0], [SIZE - 8], [8]),
    "write the other way": lambda a, b: b.transfer("write", a, [1000], [1200], [40]),
    "read": lambda a, b: a.transfer("read", b, [2000, 2200], [1500, 2500], [24, 48]),
    "nothing to move": lambda a, b: [a.transfer(how, b, [], [], []) for how in ("write", "read")],
    "lists that do not fit": lambda a, b: [a.transfer(how, b, [0, 8], [0], [8]) for how in ("write", "read")],
    "unregister": lambda a, b: b.unregister(0),
    "register again": lambda a, b: b.register((0, SIZE // 2)),
    "write after that": lambda a, b: a.transfer("write", b, [60], [0], [8]),
    # These come last: once the peer has refused a transfer, Mooncake may also fail the next good one.
    "read what is not registered": lambda a, b: a.transfer("read", b, [0], [SIZE], [8]),
    "write to what is not registered": lambda a, b: a.transfer("write", b, [0], [SIZE], [8]),
    "write past the end": lambda a, b: a.transfer("write", b, [0], [SIZE - 4], [8]),
    "write to what is no longer registered": lambda a, b: (b.unregister(0), a.transfer("write", b, [50], [0], [8])),
}


def perform(make: Callable[[], Any]) -> tuple[dict[str, Any], dict[str, bytes]]:
    """By call of the script: its answer, and the memory of both ends after it."""
    a, b = End(make(), 0), End(make(), 100)
    answers, memory = {}, {}
    for name, call in SCRIPT.items():
        answers[name] = call(a, b)
        memory[name] = a.memory.tobytes() + b.memory.tobytes()
    return answers, memory


def test_stand_in_answers_and_copies_as_mooncake_does(monkeypatch):
    import mooncake.engine as native

    monkeypatch.setenv("MC_TCP_BIND_ADDRESS", HOST)
    real_answers, real_memory = perform(native.TransferEngine)
    answers, memory = perform(functools.partial(TransferEngine, Network(Link(World()), VirtualClock())))
    assert answers == real_answers
    assert [name for name in SCRIPT if memory[name] != real_memory[name]] == []


def test_every_method_exists_in_the_real_engine():
    import mooncake.engine as native

    ours = [name for name in vars(TransferEngine) if re.match("[a-z]", name)]
    assert [name for name in ours if not hasattr(native.TransferEngine, name)] == []


@dataclass
class Pair:
    world: World
    clock: VirtualClock
    network: Network
    source: End
    destination: End

    def write(self) -> Any:
        return self.source.transfer("write", self.destination, [0, 8], [0, 8], [8, 8])

    def bytes_arrived(self) -> int:
        return int((self.source.memory == self.destination.memory).sum())

    def wait_until(self, happened: Callable[[], object]) -> None:
        with self.world.changed:
            assert self.world.changed.wait_for(happened, HANG_S)


@pytest.fixture
def pair() -> Iterator[Pair]:
    world, clock = World(), VirtualClock()
    link = Link(world)
    network = Network(link, clock)
    ends = End(TransferEngine(network), 0), End(TransferEngine(network), 100)
    assert [end.register((0, SIZE)) for end in ends] == [OK, OK]
    yield Pair(world, clock, network, *ends)
    link.shut()
    world.shut()


@pytest.mark.parametrize(("kind", "arrived"), [("raise", 0), ("code", 8), ("raise_after", 16)])
def test_fault_of_the_link_is_a_code_and_no_exception(pair, kind, arrived):
    pair.world.add_fault(Fault("receive", kind))
    assert pair.write() == FAILED
    assert pair.bytes_arrived() == arrived


def test_call_gives_up_at_its_time_limit_and_its_bytes_still_arrive(pair):
    pair.world.hold("rank0", "receive", "before")
    with ThreadPoolExecutor() as thread:
        answer = thread.submit(pair.write)
        pair.wait_until(pair.world.held)
        pair.clock.now += TRANSFER_TIMEOUT_S - 1
        assert not pair.network.give_up_overdue()
        pair.clock.now += 1
        assert pair.network.give_up_overdue()
        assert answer.result(HANG_S) == FAILED
    assert pair.bytes_arrived() == 0
    pair.world.release()
    pair.wait_until(lambda: not pair.world.moving())
    assert pair.bytes_arrived() == 16
