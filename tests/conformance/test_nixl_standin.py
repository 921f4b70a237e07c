"""The stand-in for NIXL answers as the real library does: the same calls go to both.

As a script, this file prints the answers of the real library. There the other agent is a process, which can be stopped.
"""

import ctypes
import inspect
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import pytest

from kvledger_conformance.link import nixl
from kvledger_conformance.link.link import Link
from kvledger_conformance.store.transfer import Fault
from kvledger_conformance.store.world import World
from tests.conformance.environments import variables_with

PACKAGES = ("nixl==1.6.0", "nixl-cu12==1.6.0")
PAGE, PAGES = 4096, 8
WAIT, QUIET = 20.0, 0.5
"""Seconds for something that happens, and for something that shall not."""


class Side:
    """An agent and its registered pages. Each byte of a page is `first` plus the page's number."""

    def __init__(self, make: Callable[[str], Any], name: str, first: int) -> None:
        self.agent = make(name)
        self.memory = ctypes.create_string_buffer(b"".join(bytes([first + page]) * PAGE for page in range(PAGES)))
        self.address = ctypes.addressof(self.memory)
        self.regions = self.agent.get_reg_descs([(self.address, PAGES * PAGE, 0, "")], "DRAM")
        self.agent.register_memory(self.regions, backends=["UCX"])

    def card(self) -> tuple[bytes, int]:
        return self.agent.get_agent_metadata(), self.address

    def pages(self) -> list[int]:
        return list(self.memory.raw[PAGE - 1 :: PAGE])

    def notices(self) -> dict[str, list[bytes]]:
        return self.agent.get_new_notifs()


class SimulatedPeer:
    def __init__(self) -> None:
        self.world = World()
        self.make = partial(nixl.Agent, Link(self.world))
        self.side = Side(self.make, "peer", 100)

    def ask(self, method: str) -> Any:
        return getattr(self.side, method)()

    @contextmanager
    def stalled(self) -> Iterator[None]:
        self.world.hold("rank0", "receive", "before")
        yield
        self.world.release()

    def fail_next_transfer(self, post: Callable[[], object]) -> None:
        self.world.add_fault(Fault("receive", "code"))
        post()


class RealPeer:
    def __init__(self) -> None:
        self.pipe, other = multiprocessing.Pipe()
        self.process = multiprocessing.get_context("spawn").Process(target=self.serve, args=(other,), daemon=True)
        self.process.start()

    @staticmethod
    def make(name: str) -> Any:
        from nixl import _api as api  # only the script has it

        return api.nixl_agent(name, api.nixl_agent_config(num_threads=4, capture_telemetry=True))  # as vLLM does

    @staticmethod
    def serve(pipe: Connection) -> None:
        side = Side(RealPeer.make, "peer", 100)
        while pipe.poll(10 * WAIT):
            pipe.send(getattr(side, pipe.recv())())

    def ask(self, method: str) -> Any:
        self.pipe.send(method)
        assert self.pipe.poll(5 * WAIT)
        return self.pipe.recv()

    @contextmanager
    def stalled(self) -> Iterator[None]:
        """Over TCP, the peer's threads serve each read."""
        os.kill(self.process.pid, signal.SIGSTOP)
        time.sleep(QUIET)
        yield
        os.kill(self.process.pid, signal.SIGCONT)

    def fail_next_transfer(self, post: Callable[[], object]) -> None:
        with self.stalled():
            post()
            self.process.kill()


def until(look: Callable[[], Any], seconds: float = WAIT) -> Any:
    deadline = time.monotonic() + seconds
    while not (found := look()) and time.monotonic() < deadline:
        time.sleep(0.01)
    return found


class Calls:
    """Makes the calls, and keeps what each returns, or the code of its error."""

    def __init__(self, peer: RealPeer | SimulatedPeer) -> None:
        self.peer, self.side = peer, Side(peer.make, "caller", 0)
        self.agent = self.side.agent
        self.metadata, self.address = peer.ask("card")
        self.answers: dict[str, str] = {}

    def all(self) -> dict[str, str]:
        for part in (self.meet, self.refuse, self.move, self.release_early, self.remove, self.fail):
            part()
        for name in (name for name in vars(nixl.Agent) if not name.startswith("_")):
            parameters = inspect.signature(getattr(self.agent, name)).parameters.values()
            self.note(f"signature of {name}", list, [(one.name, one.default is one.empty) for one in parameters])
        return self.answers

    def note(self, what: str, call: Callable[..., Any], *arguments: Any) -> None:
        assert what not in self.answers
        try:
            self.answers[what] = repr(call(*arguments))
        except Exception as error:  # noqa: BLE001
            self.answers[what] = f"raises {str(error).partition(':')[0]}"

    def prepared(self, agent: str | bytes, address: int, pages: int = PAGES) -> Any:
        rows = [(address + page * PAGE, PAGE, 0) for page in range(pages)]
        return self.agent.prep_xfer_dlist(agent, self.agent.get_xfer_descs(rows, "DRAM"))

    def handle(self, here: list[int], there: list[int], notice: bytes = b"", operation: str = "READ") -> Any:
        mine, theirs = np.array(here, np.int32), np.array(there, np.int32)
        return self.agent.make_prepped_xfer(operation, self.here, mine, self.there, theirs, notif_msg=notice)

    def end_of(self, handle: Any) -> str:
        until(lambda: self.agent.check_xfer_state(handle) != "PROC")
        return self.agent.check_xfer_state(handle)

    def notices(self, seconds: float = WAIT) -> dict[str, list[bytes]]:
        return until(partial(self.peer.ask, "notices"), seconds)

    def meet(self) -> None:
        self.note("notice to an unknown agent", self.agent.send_notif, "peer", b"early")
        self.note("list of an unknown agent", self.prepared, "peer", self.address)
        self.note("unknown agent is known", self.agent.check_remote_metadata, "peer")
        self.note("add", self.agent.add_remote_agent, self.metadata)
        self.note("add again", self.agent.add_remote_agent, self.metadata)
        self.note("added agent is known", self.agent.check_remote_metadata, b"peer")
        self.note("no notices", self.agent.get_new_notifs)
        self.note("send a notice", self.agent.send_notif, b"peer", b"hello")
        self.note("the notice", self.notices)
        self.here = self.prepared("NIXL_INIT_AGENT", self.side.address)
        self.there = self.prepared(b"peer", self.address)

    def refuse(self) -> None:
        self.note("own memory is not registered", self.prepared, "NIXL_INIT_AGENT", self.side.address, PAGES + 1)
        self.note("remote memory is not registered", self.prepared, b"peer", self.address + 1)
        self.note("index too large", self.handle, [PAGES], [0])
        self.note("negative index", self.handle, [0], [-1])
        self.note("lists of two lengths", self.handle, [0, 1], [0])
        self.note("empty lists", self.handle, [], [])
        self.note("state before the post", self.agent.check_xfer_state, self.handle([0], [0]))

    def move(self) -> None:
        for operation, here, there in (("READ", [0, 1], [3, 1]), ("WRITE", [7], [7])):
            handle = self.handle(here, there, operation.encode(), operation)
            assert self.agent.transfer(handle) in ("PROC", "DONE")
            self.note(f"{operation}: notice without polling", self.notices)
            self.note(f"{operation}: pages", list, [self.side.pages(), self.peer.ask("pages")])
            self.note(f"{operation}: state", self.end_of, handle)
            self.note(f"{operation}: bytes", getattr, self.agent.get_xfer_telemetry(handle), "totalBytes")
            self.note(f"{operation}: release", self.agent.release_xfer_handle, handle)
            self.note(f"{operation}: release again", self.agent.release_xfer_handle, handle)
        rows = np.array([(self.address, PAGE, 0, 2 * PAGE, PAGES // 2)], np.uint64)
        strided = self.agent.prep_xfer_dlist(b"peer", rows, "DRAM")
        self.agent.transfer(handle := self.agent.make_prepped_xfer("READ", self.here, [2], strided, [3]))
        self.note("strided read", list, [self.end_of(handle), self.side.pages(), self.notices(QUIET)])
        self.note("release a list", self.agent.release_dlist_handle, strided)

    def release_early(self) -> None:
        with self.peer.stalled():
            self.note("stalled: post", self.agent.transfer, handle := self.handle([3], [3], b"released"))
            self.note("stalled: state", self.agent.check_xfer_state, handle)
            self.note("stalled: post again", self.agent.transfer, handle)
            self.note("stalled: release", self.agent.release_xfer_handle, handle)
        self.note("released: the bytes arrive", until, lambda: self.side.pages()[3] == 103)
        self.note("released: notice", self.notices, QUIET)

    def remove(self) -> None:
        with self.peer.stalled():
            self.agent.transfer(handle := self.handle([4], [4], b"removed"))
            unposted = self.handle([5], [5])
            self.note("remove", self.agent.remove_remote_agent, b"peer")
            self.note("remove again", self.agent.remove_remote_agent, b"peer")
            self.note("removed: state", self.agent.check_xfer_state, handle)
            self.note("removed: post", self.agent.transfer, unposted)
            self.note("removed: prepare", self.handle, [5], [5])
            self.note("removed: send a notice", self.agent.send_notif, b"peer", b"late")
        self.note("removed: notice of the running read", self.notices)
        self.note("removed: page of the running read", int, self.side.pages()[4])
        self.agent.add_remote_agent(self.metadata)
        self.note("added again: an old list serves", lambda: self.handle([5], [5]) is not None)
        self.there = self.prepared(b"peer", self.address)

    def fail(self) -> None:
        handle = self.handle([6], [6], b"failed")
        self.peer.fail_next_transfer(partial(self.agent.transfer, handle))
        for what in ("failed: state", "failed: state again"):
            self.note(what, self.end_of, handle)
            self.answers[what] = self.answers[what].partition(" NIXL_ERR_")[0]  # the code depends on the cause
        self.note("failed: release", self.agent.release_xfer_handle, handle)
        self.note("deregister", self.agent.deregister_memory, self.side.regions)
        self.note("deregistered: list", self.prepared, "NIXL_INIT_AGENT", self.side.address)


@pytest.mark.deep
def test_the_stand_in_answers_as_the_real_library() -> None:
    loopback = {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo"}
    options: dict[str, Any] = {"env": variables_with(PACKAGES) | loopback, "text": True, "timeout": 400}
    said = subprocess.run([sys.executable, "-P", __file__], stdout=subprocess.PIPE, check=True, **options).stdout
    (line,) = (line for line in said.splitlines() if line.startswith("{"))
    real, simulated = json.loads(line), Calls(SimulatedPeer()).all()
    differences = [f"{what}: {real[what]}, not {answer}" for what, answer in simulated.items() if answer != real[what]]
    assert not differences, "\n".join(differences)


if __name__ == "__main__":
    real_peer = RealPeer()
    try:
        print(json.dumps(Calls(real_peer).all()), flush=True)
    finally:
        real_peer.process.kill()
