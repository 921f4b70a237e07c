"""kvledger's own system calls, which must also work on a Python that lacks them, such as conda-forge's."""

import fcntl
import os
import re
import select
import subprocess
from pathlib import Path

import pytest

import kvledger
from kvledger.analysis.sizing import trace
from kvledger.local_store import memory_files
from kvledger.mooncake.native_log import LEVEL, held_back
from kvledger.runtime import syscalls
from tests.support.limits import HANG_S

LACKING = {
    "os": r"memfd_create|MFD_\w+|pidfd_open|P_PIDFD|RWF_\w+|copy_file_range",
    "fcntl": r"F_(ADD|GET)_SEALS|F_SEAL_\w+",
    "mmap": "MADV_FREE",
    "select": "EPOLLEXCLUSIVE",
    "signal": "pidfd_send_signal",
    "socket": r"IPPROTO_MPTCP|IPV6_DONTFRAG|IPV6_(RECV)?PATHMTU|SO_INCOMING_CPU|TCP_NOTSENT_LOWAT",
}
"""What conda-forge's Python 3.12.15 lacks, apart from the constants of exotic sockets."""


@pytest.fixture(autouse=True)
def lacking_python(monkeypatch):
    for module in (os, fcntl):
        for name in dir(module):
            if re.fullmatch(LACKING[module.__name__], name):
                monkeypatch.delattr(module, name)


def test_no_other_module_uses_a_name_that_conda_forges_python_lacks():
    uses = [rf"\b({module}\.|from {module} import .*\b)({names})\b" for module, names in LACKING.items()]
    pattern = re.compile("|".join(uses))
    sources = [path for path in Path(kvledger.__file__).parent.rglob("*.py") if path.name != "syscalls.py"]
    texts = {path: path.read_text("utf-8") for path in sources}
    rare_words = re.compile("|".join(LACKING.values()))  # a fast search first
    assert [path for path, text in texts.items() if rare_words.search(text) and pattern.search(text)] == []


def test_a_memory_file_is_writable_has_a_fixed_size_and_is_not_inherited():
    with open(memory_files.create("test", 4096), "r+b", buffering=0) as file:
        assert file.write(b"KV") == 2
        assert not os.get_inheritable(file.fileno())
        for size in (0, 8192):
            with pytest.raises(PermissionError):
                file.truncate(size)


def test_the_descriptor_of_a_process_is_readable_once_the_process_has_ended():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, open(syscalls.pidfd_open(child.pid), "rb") as ended:
        assert select.select([ended], [], [], 0)[0] == []
        child.stdin.close()
        assert select.select([ended], [], [], HANG_S)[0] == [ended]
    with pytest.raises(ProcessLookupError):
        syscalls.pidfd_open(child.pid)


def test_a_c_library_that_cannot_trim_its_heap_is_no_error(monkeypatch):
    """A library that has no `malloc_trim` stands in for musl."""
    monkeypatch.setattr(syscalls, "_libc", object())
    syscalls.trim_heap()


def test_a_command_holds_back_mooncakes_log(monkeypatch, capfd):
    monkeypatch.delenv(LEVEL, raising=False)
    with held_back() as discard:
        os.write(2, b"noise")
        discard()
        os.write(2, b"cause")
    assert capfd.readouterr().err == "cause"


def test_a_trace_waits_in_memory_if_there_is_no_temporary_directory(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    with trace._temporary_file() as file:
        file.write(b"requests")
        file.seek(0)
        assert file.read() == b"requests"
