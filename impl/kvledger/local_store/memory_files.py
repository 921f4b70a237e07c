"""Memory that two processes of one user share: files without a name, which only a passed descriptor can reach.

These files do not lie in /dev/shm, so its size does not matter. The kernel frees a file when its last user has ended.
"""

import ctypes
import mmap
import os
import weakref
from pathlib import Path
from typing import NamedTuple

from kvledger.runtime import syscalls

HUGE_PAGE = 2 << 20
_MADV_POPULATE_WRITE, _MADV_COLLAPSE, _MAP_FIXED = 23, 25, 0x10
# Python's mmap tells no address of read-only memory, and keeps a copy of the descriptor that a forked child would inherit.
_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_ssize_t
_libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
_libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
_libc.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)


class Span(NamedTuple):
    """Where a process has mapped a part of a file."""

    address: int
    size: int
    offset: int


def create(name: str, size: int) -> int:
    """The descriptor of a new file. Nobody can change its size, so no access to a mapping ends in SIGBUS. Raises OSError."""
    descriptor = syscalls.memfd_create(f"kvledger-{name}")
    try:
        os.fchmod(descriptor, 0o600)
        os.ftruncate(descriptor, size)
        syscalls.seal_size(descriptor)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def read_only(descriptor: int) -> int:
    """A second descriptor of the file, through which nothing can be written."""
    return os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_CLOEXEC)


class Mapping:
    """A whole file in this process. The mapping lasts as long as this object or a `buffer` of it."""

    def __init__(self, descriptor: int, *, writable: bool = False) -> None:
        self.size = os.fstat(descriptor).st_size
        access = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
        # The kernel maps a huge page only at a multiple of its size, so the file goes into a larger, empty mapping.
        room = _map(None, self.size + HUGE_PAGE, 0, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1)
        weakref.finalize(self, _libc.munmap, room, self.size + HUGE_PAGE).atexit = False
        self.address = _map(room + -room % HUGE_PAGE, self.size, access, mmap.MAP_SHARED | _MAP_FIXED, descriptor)
        for advice in (mmap.MADV_DONTFORK, mmap.MADV_DONTDUMP):
            _libc.madvise(self.address, self.size, advice)

    def buffer(self) -> "ctypes.Array[ctypes.c_uint8]":
        """The bytes of a writable mapping."""
        array = (ctypes.c_uint8 * self.size).from_address(self.address)
        array.__dict__["mapping"] = self
        return array

    def make_huge(self, offset: int) -> None:
        """Ask for one huge page at `offset`, without changing a byte. Needs Linux 6.1; small pages work too.

        A rank then reads the page after one page fault instead of 32, and needs no page table for it. With small pages,
        page tables cost each rank 0.2% of the store's size.
        """
        touch(self.address + offset, mmap.PAGESIZE)  # the kernel skips a range that has no page at all
        _libc.madvise(self.address + offset, HUGE_PAGE, _MADV_COLLAPSE)
        _libc.madvise(
            self.address + offset, HUGE_PAGE, mmap.MADV_DONTNEED
        )  # the file keeps the page, and it counts only once

    def holds(self, offset: int, size: int) -> bool:
        return 0 <= offset <= offset + size <= self.size


def _map(address: int | None, size: int, access: int, flags: int, descriptor: int) -> int:
    mapped: int = _libc.mmap(address, size, access, flags, descriptor, 0)
    if mapped == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return mapped


def spans_of(descriptor: int) -> list[Span]:
    """Where this process has mapped the file. Mooncake maps a file by itself, and does not say where."""
    inode, spans = str(os.fstat(descriptor).st_ino), []
    for line in Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace").splitlines():
        addresses, _, offset, _, number, *name = line.split()
        if number == inode and name and name[0].startswith("/memfd:kvledger-"):
            first, end = (int(address, 16) for address in addresses.split("-"))
            spans.append(Span(first, end - first, int(offset, 16)))
    return spans


def touch(address: int, size: int) -> bool:
    """Give these mapped bytes their pages now, without changing a byte. False before Linux 5.14, or without memory."""
    return bool(_libc.madvise(address, size, _MADV_POPULATE_WRITE) == 0)
