"""Lets a test act as other Unix users. All of this needs root."""

import contextlib
import ctypes
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to act as other users")


@contextlib.contextmanager
def acting_as(user: int, *groups: int) -> Iterator[None]:
    """The whole process is this user meanwhile. Its own group has the user's number."""
    group, others = os.getegid(), os.getgroups()
    os.setgroups(groups)
    os.setresgid(user, user, group)
    os.setresuid(user, user, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(group, group, group)
        os.setgroups(others)


@contextlib.contextmanager
def squashed_to(user: int) -> Iterator[None]:
    """This thread stays root, but file systems take it for that user, as NFS does with `root_squash`."""
    set_user = ctypes.CDLL(None).setfsuid
    set_user(user)
    try:
        yield
    finally:
        set_user(0)


@contextlib.contextmanager
def reachable_directory() -> Iterator[Path]:
    """A directory of root that all users may enter, unlike pytest's own."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)
