"""An emulated guest with a software RDMA device (Soft-RoCE) and no network card.

Debian's QEMU and kernel are unpacked under .cache/. So the host needs no root, no KVM and no kernel module.
The guest sees the host's /usr and the named folders, read-only.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import pytest

from tests.support.packages import unpack_debian

ROOT = Path(__file__).resolve().parents[2]
UNPACKED = ROOT / ".cache" / "rdma-guest"
LIBRARIES = UNPACKED / "usr/lib/x86_64-linux-gnu"
PACKAGES = ("qemu-system-x86", "qemu-system-common", "qemu-system-data", "seabios")
PACKAGES_OF_GUEST = ("busybox-static", "ibverbs-providers", "iproute2")
MODULES = ("virtio_pci", "9pnet_virtio", "9p", "crc32_generic", "dummy", "rdma_rxe")
ADDRESS = "10.77.0.1"
"""Of a dummy interface in the guest. No packet can leave the guest."""
TIMEOUT_S = 600

INIT = """#!/busybox sh
/busybox mount -t proc proc /proc
/busybox mount -t sysfs sys /sys
/busybox mount -t devtmpfs dev /dev
/busybox mkdir /dev/shm
/busybox hostname guest
for module in {modules}; do /busybox insmod /modules/$module.ko; done
{mounts}
export {variables}
ip link set lo up
ip address add {address}/24 dev dummy0
ip link set dummy0 mtu 9000 up
rdma link add rxe0 type rxe netdev dummy0
ulimit -n 65536
cd {folder} && {command}
echo "exit code in the guest: $?"
/busybox poweroff -f
"""


def run_in_guest(command: Sequence[str], variables: Mapping[str, str], log: Path, timeout_s: float) -> None:
    """Run a command in the checkout, and write the guest's console to `log`. Folders in the variables are shared, too."""
    unpack_debian(UNPACKED, _packages)
    named = [Path(part) for value in variables.values() for part in value.split(":") if part.startswith("/")]
    wanted = [Path("/usr"), ROOT, Path(sys.prefix), Path(sys.base_prefix), UNPACKED, *named]
    folders = _outermost([*wanted, *(folder.resolve() for folder in wanted)])
    shares = (f"local,path={path},mount_tag=share{n},security_model=none,readonly=on" for n, path in enumerate(folders))
    (kernel,) = UNPACKED.glob("boot/vmlinuz-*")
    with tempfile.TemporaryDirectory() as work, log.open("wb") as console:
        qemu: list[str | Path] = [UNPACKED / "usr/bin/qemu-system-x86_64"]
        qemu += ["-L", UNPACKED / "usr/share/qemu", "-L", UNPACKED / "usr/share/seabios"]
        qemu += ["-accel", "tcg", "-cpu", "Nehalem", "-m", "3G", "-nodefaults", "-nic", "none", "-no-reboot"]
        qemu += ["-display", "none", "-serial", "stdio", "-append", "console=ttyS0 quiet panic=-1 mitigations=off"]
        qemu += ["-kernel", kernel, "-initrd", _boot_image(Path(work), folders, command, variables)]
        qemu += [word for share in shares for word in ("-virtfs", f"{share},multidevs=remap")]
        libraries = f"{LIBRARIES}:{UNPACKED}/lib/x86_64-linux-gnu"
        own = os.environ | {"LD_LIBRARY_PATH": libraries, "QEMU_MODULE_DIR": f"{LIBRARIES}/qemu"}
        subprocess.run(qemu, env=own, stdin=subprocess.DEVNULL, stdout=console, check=True, timeout=timeout_s)


def _outermost(folders: Sequence[Path]) -> list[Path]:
    return sorted({folder for folder in folders if not set(folder.parents) & set(folders)})


def _with_dependencies(modules: Iterable[str], files: Mapping[str, Path]) -> list[str]:
    """The kernel modules in an order in which they can be loaded."""
    order: list[str] = []
    for module in modules:
        needs = re.findall(rb"\0depends=([^\0]*)", files[module].read_bytes())[0].decode()
        order += [*_with_dependencies(filter(None, needs.split(",")), files), module]
    return list(dict.fromkeys(order))


def _boot_image(work: Path, folders: Sequence[Path], command: Sequence[str], variables: Mapping[str, str]) -> Path:
    image, busybox = work / "image", UNPACKED / "bin/busybox"
    for folder in (
        "proc",
        "sys",
        "dev",
        "tmp",
        "run",
        "modules",
        "etc/libibverbs.d",
        *(f.relative_to("/") for f in folders),
    ):
        (image / folder).mkdir(parents=True, exist_ok=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (image / name).symlink_to(f"usr/{name}")
    shutil.copy(busybox, image)
    (image / "etc/libibverbs.d/rxe.driver").write_text("driver rxe\n")
    (image / "etc/hosts").write_text("127.0.0.1 localhost guest\n")
    (image / "etc/passwd").write_text("root:x:0:0::/tmp:/bin/sh\n")
    files = {path.stem: path for path in UNPACKED.glob("lib/modules/**/*.ko")}
    for module in (modules := _with_dependencies(MODULES, files)):
        shutil.copy(files[module], image / "modules")
    libraries = [variables.get("LD_LIBRARY_PATH"), f"{LIBRARIES}/libibverbs", str(LIBRARIES)]
    exported = {
        **variables,
        "HOME": "/tmp",
        "PATH": f"/usr/bin:{UNPACKED}/bin:{UNPACKED}/usr/bin",
        "LD_LIBRARY_PATH": ":".join(filter(None, libraries)),
    }
    mount = "/busybox mount -t 9p -o ro,trans=virtio,msize=512000,cache=loose"
    init = INIT.format(
        modules=" ".join(modules),
        mounts="\n".join(f"{mount} share{n} {shlex.quote(str(folder))}" for n, folder in enumerate(folders)),
        variables=shlex.join(f"{name}={value}" for name, value in exported.items()),
        address=ADDRESS,
        folder=shlex.quote(str(ROOT)),
        command=shlex.join(command),
    )
    (image / "init").write_text(init)
    (image / "init").chmod(0o755)
    names = "\n".join(str(path.relative_to(image)) for path in sorted(image.rglob("*"))).encode()
    pack = [busybox, "cpio", "-o", "-H", "newc", "-F", work / "image.cpio"]
    subprocess.run(pack, input=names, cwd=image, check=True, timeout=TIMEOUT_S)
    return work / "image.cpio"


def _packages(apt: Callable[..., str]) -> set[str]:
    kernel = re.findall(r"Depends: (linux-image-\S+)", apt("apt-cache", "search", "--full", "^linux-image-amd64$"))
    if not kernel:
        pytest.skip("the guest needs Debian's kernel, and apt does not know linux-image-amd64; use Debian 12")
    plan = apt("apt-get", "--simulate", "install", "--no-install-recommends", *PACKAGES, *PACKAGES_OF_GUEST)
    return {kernel[0], *PACKAGES, *PACKAGES_OF_GUEST, *re.findall(r"(?m)^Inst (\S+)", plan)}
