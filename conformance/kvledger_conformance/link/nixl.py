"""A stand-in for NIXL's Python agent, as far as vLLM uses it. Its reads and writes move real bytes over a `Link`.

Names, arguments and answers are those of NIXL 1.6; a differential test compares the two call by call.
"""

import contextlib
import threading
from collections import Counter
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from weakref import WeakValueDictionary

from kvledger_conformance.link.link import Link, LinkError, Move
from kvledger_conformance.store.transfer import ScriptedError

LOCAL = ("NIXL_INIT_AGENT", "")
Region = tuple[int, int]
"""Address and size."""
_agents: WeakValueDictionary[str, "Agent"] = WeakValueDictionary()


class NixlError(ScriptedError):
    """The real library refuses this call, too."""


@dataclass
class Descriptors:
    """A prepared list of one agent's memory."""

    agent: str
    regions: list[Region]
    removals: int
    """How often that agent had been removed. The list is void after the next time."""


@dataclass
class Handle:
    """A prepared transfer."""

    remote: str
    pieces: list[tuple[int, int, int]]
    notice: bytes
    state: str = "NIXL_ERR_NOT_POSTED"


@dataclass(eq=False)
class _Memory:
    registered: list[Region] = field(default_factory=list)

    def check(self, regions: list[Region]) -> None:
        for address, size in regions:
            if not any(begin <= address and address + size <= begin + length for begin, length in self.registered):
                raise NixlError(f"NIXL_ERR_NOT_FOUND: {size} bytes at {address:#x} are not registered")


class Agent:
    """Takes the place of `nixl_agent`. Bind `link` with `functools.partial`."""

    def __init__(self, link: Link, agent_name: str, nixl_conf: Any = None) -> None:
        del nixl_conf
        self.name, self._link = agent_name, link
        self._memory = _Memory()
        self._remotes: dict[str, Agent] = {}
        self._removals: Counter[str] = Counter()
        self._mail: dict[str, list[bytes]] = {}
        _agents[agent_name] = self

    # -- memory ------------------------------------------------------------

    def get_reg_descs(self, descs: Any, mem_type: str | None = None) -> list[Region]:
        return self.get_xfer_descs(descs, mem_type)

    def get_xfer_descs(self, descs: Any, mem_type: str | None = None) -> list[Region]:
        """Rows begin with an address and a size. Rows of five numbers end with a stride and a count."""
        del mem_type
        regions = []
        for row in descs.tolist() if hasattr(descs, "tolist") else descs:
            stride, count = row[3:] if len(row) == 5 else (0, 1)
            regions += [(int(row[0] + i * stride), int(row[1])) for i in range(count)]
        return regions

    def register_memory(self, reg_list: Any, mem_type: str | None = None, backends: Any = ()) -> list[Region]:
        del backends
        regions = self.get_reg_descs(reg_list, mem_type)
        self._memory.registered += regions
        return regions

    def deregister_memory(self, dereg_list: list[Region], backends: Any = ()) -> None:
        del backends
        for region in dereg_list:
            self._memory.registered.remove(region)

    def prep_xfer_dlist(
        self, agent_name: str, xfer_list: Any, mem_type: str | None = None, backends: Any = ()
    ) -> Descriptors:
        del backends
        agent = self if agent_name in LOCAL else self._remote(agent_name)
        regions = self.get_xfer_descs(xfer_list, mem_type)
        agent._memory.check(regions)  # noqa: SLF001
        return Descriptors(agent.name, regions, self._removals[agent.name])

    def release_dlist_handle(self, handle: Descriptors) -> None:
        handle.regions = []

    # -- other agents ------------------------------------------------------

    def get_agent_metadata(self) -> bytes:
        return self.name.encode()

    def add_remote_agent(self, metadata: bytes) -> bytes:
        self._link.connect()
        self._remotes[metadata.decode()] = _agents[metadata.decode()]
        return metadata

    def remove_remote_agent(self, agent: str | bytes) -> bool:
        self._removals[_text(agent)] += 1
        return self._remotes.pop(_text(agent), None) is not None

    def check_remote_metadata(self, agent: str | bytes, descs: Any = None) -> bool:
        del descs
        return _text(agent) in self._remotes

    def _remote(self, name: str | bytes) -> "Agent":
        if _text(name) not in self._remotes:
            raise NixlError(f"NIXL_ERR_NOT_FOUND: the agent {_text(name)} is not known")
        return self._remotes[_text(name)]

    # -- transfers ---------------------------------------------------------

    def make_prepped_xfer(
        self,
        operation: str,
        local_xfer_side: Descriptors,
        local_indices: Any,
        remote_xfer_side: Descriptors,
        remote_indices: Any,
        notif_msg: bytes = b"",
        backends: Any = (),
        skip_desc_merge: bool = False,
    ) -> Handle:
        del backends, skip_desc_merge
        remote = self._remote(remote_xfer_side.agent)
        if remote_xfer_side.removals != self._removals[remote.name]:
            raise NixlError("NIXL_ERR_NOT_FOUND: the list was prepared before its agent was removed")
        here, there = _chosen(local_xfer_side, local_indices), _chosen(remote_xfer_side, remote_indices)
        if not here or [size for _, size in here] != [size for _, size in there]:
            raise NixlError("NIXL_ERR_INVALID_PARAM: the two lists are empty, or differ in their sizes")
        sources, destinations = {"READ": (there, here), "WRITE": (here, there)}[operation]
        pieces = [(source, to, size) for (source, size), (to, _) in zip(sources, destinations, strict=True)]
        return Handle(remote.name, pieces, notif_msg)

    def transfer(self, handle: Handle, notif_msg: bytes = b"") -> str:
        """The bytes move in the background, as they do with RDMA: nobody has to poll."""
        remote = self._remote(handle.remote)
        if handle.state == "PROC":
            raise NixlError("NIXL_ERR_REPOST_ACTIVE: the transfer is in progress")
        handle.notice = notif_msg or handle.notice
        move, handle.state = self._link.post(handle.pieces), "PROC"
        threading.Thread(target=self._complete, args=(handle, move, remote), name="nixl", daemon=True).start()
        return "PROC"

    def _complete(self, handle: Handle, move: Move, remote: "Agent") -> None:
        try:
            move.run()
        except LinkError:
            handle.state = "NIXL_ERR_REMOTE_DISCONNECT"
            return
        if handle.notice:
            with contextlib.suppress(LinkError):
                self._tell(remote, handle.notice)
        handle.state = "DONE"

    def check_xfer_state(self, handle: Handle) -> str:
        """NIXL raises for a transfer that has failed, although its manual speaks of an answer "ERR"."""
        if handle.state not in ("PROC", "DONE"):
            raise NixlError(handle.state)
        if handle.state == "PROC":
            self._remote(handle.remote)
        return handle.state

    def get_xfer_telemetry(self, handle: Handle) -> SimpleNamespace:
        size = sum(size for _, _, size in handle.pieces)
        return SimpleNamespace(xferDuration=1, postDuration=1, totalBytes=size, descCount=len(handle.pieces))

    def release_xfer_handle(self, handle: Handle) -> None:
        """The bytes of a transfer in progress still arrive, but its notice does not."""
        handle.notice = b""

    # -- notices -----------------------------------------------------------

    def send_notif(self, remote_agent_name: str | bytes, notif_msg: bytes, backend: str | None = None) -> None:
        del backend
        self._tell(self._remote(remote_agent_name), notif_msg)

    def _tell(self, remote: "Agent", message: bytes) -> None:
        self._link.notice(lambda: remote._mail.setdefault(self.name, []).append(message))  # noqa: SLF001

    def get_new_notifs(self, backends: Any = ()) -> dict[str, list[bytes]]:
        del backends
        with self._link.lock:
            mail, self._mail = self._mail, {}
        return mail


def _text(name: str | bytes) -> str:
    return name.decode() if isinstance(name, bytes) else name


def _chosen(descriptors: Descriptors, indices: Any) -> list[Region]:
    if not all(0 <= index < len(descriptors.regions) for index in indices):
        raise NixlError("NIXL_ERR_INVALID_PARAM: an index is outside its list")
    return [descriptors.regions[index] for index in indices]
