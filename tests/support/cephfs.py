"""A real network file system: a small CephFS on 127.0.0.1, with two FUSE clients that have their own caches.

Debian's packages are unpacked under .cache/. The data lies in memory. The clients have Ceph's default options.
Without root, FUSE or the packages a test is skipped, also in CI, whose sandbox may have no FUSE.
"""

import contextlib
import os
import re
import signal
import subprocess
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness.children import end_session, start_session
from kvledger.local_store.ports import free_ports
from tests.support.limits import HANG_S
from tests.support.packages import unpack_debian
from tests.support.processes import wait_until

UNPACKED = Path(__file__).resolve().parents[2] / ".cache" / "cephfs"
LIBRARIES = UNPACKED / "usr/lib/x86_64-linux-gnu"
PACKAGES = ("ceph-mon", "ceph-mgr", "ceph-osd", "ceph-mds", "ceph-fuse")
TIMEOUT_S = 300

CONFIG = """[global]
fsid = {fsid}
mon host = v2:127.0.0.1:{port}
public addr = 127.0.0.1
cluster addr = 127.0.0.1
ms bind msgr1 = false
auth cluster required = none
auth service required = none
auth client required = none
run dir = {work}
crash dir = {work}
admin socket =
log file =
mon cluster log to file = false
mon data = {work}/mon
mon data avail crit = 0
mgr data = {work}
mgr module path = {work}/no-modules
mgr initial modules =
mgr stats period = 1
osd data = {work}/osd
osd objectstore = memstore
osd class dir = {libraries}/rados-classes
erasure code dir = {libraries}/ceph/erasure-code
plugin dir = {libraries}/ceph
osd pool default size = 1
osd pool default pg autoscale mode = off
# The lease must outlast each freeze. A read that meets an expired lease is parked, and a single OSD never wakes it.
osd pool default read lease ratio = 100
paxos propose interval = 0.05
"""


@dataclass(frozen=True)
class CephFS:
    """Made by `running_cephfs`."""

    mounts: list[Path]
    servers: list[subprocess.Popen[bytes]]

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """No server answers during the block. Their connections stay open."""
        try:
            for server in self.servers:
                server.send_signal(signal.SIGSTOP)
            yield
        finally:
            for server in self.servers:
                server.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def running_cephfs(work: Path) -> Iterator[CephFS]:
    """The logs and the mounts lie in `work`."""
    _need_fuse(work)
    unpack_debian(UNPACKED, _packages)
    fsid, (port,) = str(uuid.uuid4()), free_ports(1)
    (work / "ceph.conf").write_text(CONFIG.format(fsid=fsid, port=port, work=work, libraries=LIBRARIES))
    mounts = [work / "first", work / "second"]
    for folder in (*mounts, work / "osd", work / "no-modules"):
        folder.mkdir()
    variables = {
        "CEPH_CONF": str(work / "ceph.conf"),
        "PATH": f"{UNPACKED}/usr/bin:/usr/bin:/bin",
        "LD_LIBRARY_PATH": f"{LIBRARIES}:{LIBRARIES}/ceph:{UNPACKED}/lib/x86_64-linux-gnu",
        "PYTHONPATH": f"{UNPACKED}/usr/lib/python3/dist-packages",
    }

    def run(*command: str | Path) -> None:
        subprocess.run(command, env=variables, check=True, timeout=TIMEOUT_S)

    def start(program: str, *arguments: str) -> subprocess.Popen[bytes]:
        """The process also ends if pytest is killed. The end of a client fails all calls that wait for its mount."""
        command = ["setpriv", "--pdeathsig=KILL", program, "-f", *arguments]
        process = start_session(command, work / f"{program}.log", "ab", env=variables)
        stack.callback(end_session, process)
        return process

    with contextlib.ExitStack() as stack:
        for mount in mounts:
            stack.callback(_unmount, mount)
        run("monmaptool", "--create", "--fsid", fsid, "--addv", "a", f"[v2:127.0.0.1:{port}]", work / "monmap")
        run("ceph-mon", "-i", "a", "--mkfs", "--monmap", work / "monmap")
        servers = [start("ceph-mon", "-i", "a")]
        ceph, osd = ("python3", UNPACKED / "usr/bin/ceph"), str(uuid.uuid4())
        run(*ceph, "osd", "new", osd)
        run("ceph-osd", "-i", "0", "--mkfs", "--osd-uuid", osd)
        servers += [start("ceph-osd", "-i", "0"), start("ceph-mgr", "-i", "a"), start("ceph-mds", "-i", "a")]
        for pool in ("names", "data"):
            run(*ceph, "osd", "pool", "create", pool, "1")
        run(*ceph, "fs", "new", "kv", "names", "data")
        for mount in mounts:
            start("ceph-fuse", str(mount))
        # Without the manager's first report, the file system has no size.
        wait_until(lambda: all(m.is_mount() and os.statvfs(m).f_bavail for m in mounts), 120.0, 0.1)
        yield CephFS(mounts, servers)


def _unmount(mount: Path) -> None:
    subprocess.run(["umount", "--lazy", "--no-canonicalize", "--quiet", mount], check=False, timeout=TIMEOUT_S)


def _need_fuse(mount: Path) -> None:
    """Try an empty mount, so that a fault of Ceph's set-up is never taken for a host without FUSE."""
    if os.geteuid() != 0:
        pytest.skip("only root may mount CephFS")
    try:
        with open("/dev/fuse", "r+b", buffering=0) as device:
            options = f"fd={device.fileno()},rootmode=40000,user_id=0,group_id=0"
            command = ["mount", "--internal-only", "-t", "fuse", "-o", options, "probe", str(mount)]
            tried = subprocess.run(
                command, pass_fds=[device.fileno()], capture_output=True, text=True, check=False, timeout=HANG_S
            )
    except OSError as error:
        pytest.skip(f"CephFS needs FUSE: {error}")
    if tried.returncode:
        pytest.skip(f"CephFS needs FUSE: {tried.stderr.strip()}")
    _unmount(mount)


def _packages(apt: Callable[..., str]) -> set[str]:
    plan = apt("apt-get", "--simulate", "install", "--no-install-recommends", *PACKAGES)
    return {*PACKAGES, "ceph-base", "ceph-common", *re.findall(r"(?m)^Inst ((?:lib|python3)\S*)", plan)}
