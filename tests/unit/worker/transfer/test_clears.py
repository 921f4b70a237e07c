"""`kvledger clear` meets a copy between the tiers at each step of the copy, and at each step of the clear."""

import contextlib
import itertools
import os
import shutil
import threading
import time
from types import SimpleNamespace

import pytest

from harness.faults import Fault
from kvledger.mooncake.codes import Code
from kvledger.mooncake.native import MooncakeClient
from kvledger.tiers.disk import locks
from kvledger.tiers.disk import tier as folder_module
from kvledger.tiers.disk.layout import TOP
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.transfer.keeper import copies
from kvledger.worker.transfer.keeper import writes as slot_writes
from tests.support.limits import HANG_S
from tests.support.tiers import stored
from tests.unit.worker.kept_rank import kept_rank

TARGETS = {"memory": "folder", "folder": "memory", "save": "folder"}
"""By the source of a copy. The file of a save comes from the save's staging row."""
SOURCES = pytest.mark.parametrize("source", TARGETS)
NAMES = (1, 2, 3)
"""Two batches."""


@pytest.fixture
def rank(tmp_path):
    with kept_rank(tmp_path / "disk") as made:
        yield made


def fill(rank, source):
    for name in NAMES:
        rank.tiers.place("folder" if source == "folder" else "memory", name)


def copy(rank, source):
    if source == "save":
        rank.save(*NAMES[:2])
    else:
        rank.use(*NAMES)
    rank.settle()


def left(rank):
    return {*rank.tiers.held("memory"), *rank.tiers.held("folder")}


class Operator:
    """Tries a clear at each step of the keeper's threads from the step `first` on, until a clear succeeds."""

    def __init__(self, rank, first):
        self.outcomes = []
        self._tiers, self._steps_left, self._is_clearing = rank.tiers, first, False
        for owner, name in [(rank.store, "put"), (folder_module, "locked"), (DiskTier, "write_all"), (os, "rename")]:
            rank.watch(owner, name, before=self._step)
        for owner, name in [(rank.store, "get"), (DiskTier, "read_into"), (DiskTier, "last_clear")]:
            rank.watch(owner, name, after=self._step)

    def _step(self, *_):
        is_keeper = threading.current_thread().name in ("kvledger-keeper", "kvledger-writer")
        if not is_keeper or self._is_clearing or any(self.outcomes):
            return
        self._steps_left -= 1
        if self._steps_left < 0:
            self._is_clearing = True
            self.outcomes.append(self._tiers.clear())
            self._is_clearing = False


@SOURCES
def test_a_clear_at_any_step_of_a_copy_fails_or_is_final(tmp_path, monkeypatch, source):
    monkeypatch.setattr(folder_module, "CLEAR_WAIT_S", 0.0)
    monkeypatch.setattr(copies, "PAUSES_S", (0.0, 0.0))
    outcomes = set()
    for first in itertools.count():
        with kept_rank(tmp_path / str(first)) as rank:
            fill(rank, source)
            rank.store.add(Fault(operation="put", call=1, code=int(Code.NO_AVAILABLE_HANDLE)))  # adds a second try
            operator = Operator(rank, first)
            copy(rank, source)
            if any(operator.outcomes):
                assert left(rank) == set(), f"after a clear from step {first} on"
            else:
                assert left(rank) == set(NAMES)
                assert rank.tiers.held(TARGETS[source])
        if not operator.outcomes:
            break
        outcomes.update(operator.outcomes)
    assert outcomes == {True, False}


@SOURCES
@pytest.mark.parametrize(("force", "other"), [(True, "a"), (False, "z")], ids=["forced", "listed"])
def test_nothing_is_copied_from_the_first_removal_of_a_clear_to_the_last(rank, tmp_path, source, force, other):
    """The command also clears another folder, before or after the rank's folder."""
    DiskTier(tmp_path / other).open()
    fill(rank, source)
    copied = []

    def try_copy(*_):
        copy(rank, source)
        copied.append(rank.tiers.held(TARGETS[source]))

    for owner, name in [(DiskTier, "clear"), (MooncakeClient, "connect"), (rank.tiers.client, "remove_matching")]:
        rank.watch(owner, name, before=try_copy)
    rank.watch(DiskTier, "clearing", before=lambda _: copied and try_copy())
    has_succeeded = rank.tiers.clear(tmp_path / other, force=force)
    assert copied
    assert not any(copied)
    if source != "save":  # a running engine may put its own blocks again
        assert (has_succeeded, left(rank)) == (True, set())


@SOURCES
def test_a_clear_waits_for_a_running_copy_and_no_new_copy_passes_the_clear(rank, monkeypatch, source):
    fill(rank, source)
    running, copied = contextlib.ExitStack(), []
    assert running.enter_context(rank.tiers.folder.copying())

    def while_the_clear_waits(_seconds):
        monkeypatch.setattr(locks, "time", time)
        copy(rank, source)
        copied.append(rank.tiers.held(TARGETS[source]))
        running.close()

    monkeypatch.setattr(locks, "time", SimpleNamespace(sleep=while_the_clear_waits))
    with running:
        assert rank.tiers.clear()
    assert (copied, left(rank)) == ([{}], set())


def test_no_save_that_waits_for_the_disk_outlives_a_clear_and_later_saves_get_their_files(rank, monkeypatch):
    monkeypatch.setattr(slot_writes, "FILES_AT_ONCE", 1)
    rank.save(9)
    rank.settle()
    rank.collect()
    all_rows = rank.free_rows()
    for _ in range(2):  # the writer must also notice a second clear
        gate = rank.hold(DiskTier, "tidy")
        for name in range(1, 8):  # the last saves find no room, and become errands
            rank.save(name)
            rank.report()
            assert gate.reached.wait(HANG_S)
        assert rank.tiers.held("folder")[1] == stored(1)
        assert rank.tiers.clear()
        gate.open()
        rank.settle()
        assert (left(rank), rank.free_rows()) == (set(), all_rows)


@pytest.mark.parametrize("tier", ["memory", "folder"])
def test_a_load_that_has_read_before_a_clear_brings_nothing_back(rank, tier):
    rank.tiers.place(tier, 1)
    outcomes = []
    read = (rank.store, "get") if tier == "memory" else (DiskTier, "read_into")
    rank.watch(*read, after=lambda *_: outcomes.append(rank.tiers.clear()))
    rank.load(tier, 1)
    rank.settle()
    rank.use(1)
    rank.settle()
    assert (outcomes, left(rank)) == ([True], set())


def test_a_clear_that_the_master_does_not_answer_removes_the_files_and_fails(rank, monkeypatch):
    fill(rank, "memory")
    fill(rank, "folder")
    monkeypatch.setattr(rank.tiers.client, "remove_matching", lambda *_, **__: int(Code.RPC_FAIL))
    assert (rank.tiers.clear(), rank.tiers.held("folder")) == (False, {})


def test_a_clear_of_an_emptied_folder_fails_or_is_final(rank):
    """An emptied folder has no lock files, and the next copy makes the folder again."""
    fill(rank, "memory")
    shutil.rmtree(rank.tiers.folder.root / TOP)
    rank.watch(MooncakeClient, "connect", before=lambda *_: copy(rank, "memory"))
    has_succeeded = rank.tiers.clear()
    assert not (has_succeeded and left(rank))
