"""Two hosts on this machine: network namespaces with an IPv4 and an IPv6 address each, and names for both.

Nothing leaves them: they have no way to this machine's own network. Needs root and Debian's iproute2.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import uuid
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.support.limits import HANG_S

LOCALHOST = "127.0.0.1 localhost\n::1 localhost ip6-localhost\n"
"""As Debian installs it."""


@dataclass(frozen=True)
class Host:
    """One of them. `name` is known on both."""

    name: str
    namespace: str
    ipv4: str
    ipv6: str

    @property
    def _etc(self) -> Path:
        return Path("/etc/netns") / self.namespace

    def know(self, names: Mapping[str, list[str]]) -> None:
        """What these names mean here from now on, also for running processes."""
        lines = [f"{address} {name}\n" for name, addresses in names.items() for address in addresses]
        (self._etc / "hosts").write_text(LOCALHOST + "".join(lines))  # the same file: it is mounted over /etc/hosts

    def command(self, *command: str) -> list[str]:
        """The command, for this host. It becomes the process itself, so that ending one ends the other."""
        return ["ip", "netns", "exec", self.namespace, *command]

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """During the block, this thread and the threads that it starts use this host's network, with its 127.0.0.1."""
        with open("/proc/thread-self/ns/net", "rb") as outside, open(f"/run/netns/{self.namespace}", "rb") as inside:
            os.setns(inside, os.CLONE_NEWNET)
            try:
                yield
            finally:
                os.setns(outside, os.CLONE_NEWNET)

    def await_master(self, address: str) -> None:
        """Wait until a Mooncake master answers there, seen from this host. Raises CalledProcessError after 30 s."""
        subprocess.run(self.command(sys.executable, "-c", _AWAIT, address), check=True, timeout=HANG_S)

    def await_memory(self, address: str) -> None:
        """Wait until the store there keeps an object of a process on this host. Raises CalledProcessError after 60 s."""
        subprocess.run(self.command(sys.executable, "-c", _AWAIT_MEMORY, address), check=True, timeout=120)


_AWAIT = """
import sys, time
from kvledger.mooncake.host.addresses import master_answers
deadline = time.monotonic() + 30
while not master_answers(sys.argv[1], 1.0):
    if time.monotonic() > deadline:
        sys.exit("no master at " + sys.argv[1])
    time.sleep(0.02)
"""
_AWAIT_MEMORY = """
import sys, time
from kvledger.settings.loading import load_settings
from kvledger.keys import KeySpace
from kvledger.mooncake.native import MooncakeClient
from kvledger.mooncake.selftest import self_test
from kvledger.settings.storage import Storage
settings = load_settings({"master_server_address": sys.argv[1], "mode": "standalone-store"}, {})
client = MooncakeClient.connect(Storage.at_master(settings).client(), segment_bytes=0, buffer_bytes=0, name="await memory")
deadline = time.monotonic() + 60
while not self_test(client, KeySpace(namespace="await")):  # asks for two seconds
    if time.monotonic() > deadline:
        sys.exit("no memory at " + sys.argv[1])
client.close(5)
"""


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True, timeout=HANG_S)


def why_not() -> str:
    """Why no hosts can be made here; empty if they can."""
    if shutil.which("ip") is None:
        return "needs the command ip (Debian package iproute2)"
    name = f"kvl-{uuid.uuid4().hex[:8]}"
    try:
        _ip("netns", "add", name)
        _ip("netns", "del", name)
    except subprocess.CalledProcessError as error:
        return f"no network namespaces here: {error.stderr.strip()}"
    return ""


@contextlib.contextmanager
def two_hosts() -> Iterator[tuple[Host, Host]]:
    """`alpha` and `beta`, joined by one link, for the time of the block. End their processes before it ends."""
    run = uuid.uuid4().hex[:8]
    hosts = [
        Host(name, f"kvl-{run}-{name}", f"10.77.0.{number}", f"fd77::{number}")
        for number, name in enumerate(("alpha", "beta"), 1)
    ]
    try:
        for host in hosts:
            host._etc.mkdir(parents=True)
            (host._etc / "resolv.conf").write_text("")  # no name server can be reached
            host.know({other.name: [other.ipv6, other.ipv4] for other in hosts})
            _ip("netns", "add", host.namespace)
        _ip("link", "add", "eth0", "netns", hosts[0].namespace, "type", "veth",
            "peer", "name", "eth0", "netns", hosts[1].namespace)  # fmt: skip
        for host in hosts:
            _ip("-n", host.namespace, "address", "add", f"{host.ipv4}/24", "dev", "eth0")
            _ip("-n", host.namespace, "address", "add", f"{host.ipv6}/64", "dev", "eth0", "nodad")
            for device in ("lo", "eth0"):
                _ip("-n", host.namespace, "link", "set", device, "up")
        yield hosts[0], hosts[1]
    finally:
        for host in hosts:
            with contextlib.suppress(subprocess.CalledProcessError):
                _ip("netns", "del", host.namespace)
            shutil.rmtree(host._etc, ignore_errors=True)
        with contextlib.suppress(OSError):
            os.rmdir("/etc/netns")
