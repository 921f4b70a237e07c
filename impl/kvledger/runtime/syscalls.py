"""Calls of Linux and of the C library that Python does not offer in every build.

A build has only the calls and constants that its build host's headers had. conda-forge builds on an old system, so its Python
lacks `os.memfd_create`, `os.pidfd_open` and the seals of `fcntl`. These functions therefore ask the C library on every Python.
Each system call raises OSError if the kernel refuses.
"""

import ctypes
import errno
import fcntl
import os
import platform

# These numbers are the same on x86-64 and on Arm.
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_F_ADD_SEALS, _F_GET_SEALS = 1033, 1034
_F_SEAL_SEAL, _F_SEAL_SHRINK, _F_SEAL_GROW = 1, 2, 4
_SYS_PIDFD_OPEN = 434
_MPOL_DEFAULT = 0
_PR_SET_PDEATHSIG = 1

_SYS_SET_MEMPOLICY = {"x86_64": 238, "aarch64": 237}

_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """The descriptor of a new, empty file in memory. A program that this process starts does not inherit it."""
    return _checked(_libc.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING))


def seal_size(descriptor: int) -> None:
    """Nobody can change the size of this memory file any more, or add other seals."""
    fcntl.fcntl(descriptor, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL)


def can_shrink(descriptor: int) -> bool:
    """True unless this is a memory file whose size is sealed."""
    try:
        return not fcntl.fcntl(descriptor, _F_GET_SEALS) & _F_SEAL_SHRINK
    except OSError:
        return True


def pidfd_open(pid: int) -> int:
    """A descriptor that becomes readable when the process ends. Needs Linux 5.3."""
    return _syscall(_SYS_PIDFD_OPEN, pid, 0)  # glibc has a function for this only since 2.36


def signal_at_parents_end(number: int) -> None:
    """This process gets the signal when its parent ends, in whatever way."""
    _libc.prctl(_PR_SET_PDEATHSIG, number)


def reset_memory_policy() -> None:
    """This thread, and the threads that it starts, may use the memory of every NUMA node."""
    number = _SYS_SET_MEMPOLICY.get(platform.machine())
    if number is None:
        raise OSError(errno.ENOSYS, f"the number of set_mempolicy on {platform.machine()} is unknown")
    _syscall(number, _MPOL_DEFAULT, 0, 0)


def trim_heap() -> None:
    """Gives the heap's free memory back to the kernel. Only glibc has a call for that, so elsewhere nothing happens."""
    if hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(ctypes.c_size_t(0))


def _syscall(number: int, *arguments: int) -> int:
    return _checked(_libc.syscall(ctypes.c_long(number), *map(ctypes.c_long, arguments)))


def _checked(result: int) -> int:
    if result == -1:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
