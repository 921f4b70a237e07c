"""Staging memory: who gets which rows, what transfers that never end take out of use, and what they leave to the next."""

import mmap
import random
import re
import threading
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock
from unittest.mock import Mock

import pytest
import torch

from kvledger.errors import ConfigError
from kvledger.protocol import Breaker, Kind
from kvledger.settings.config import Settings
from kvledger.worker.memory import staging
from kvledger.worker.memory.staging import Slot, StagingArea
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S

MIB = 1 << 20
QUARANTINE_S = 120.0


class Area(StagingArea):
    """An area on a clock that the test sets."""

    def __init__(self, **sizes: Any) -> None:
        self.clock = FakeClock()
        super().__init__(**sizes, pin_memory=False, clock=self.clock)

    def get(self, count: int) -> Slot:
        """Rows for a transfer; the test fails if there are none."""
        slot = self.take(count, 0.0)
        if slot is None:
            pytest.fail(f"expected rows, {count} at most")
        return slot

    def lose(self, count: int) -> Slot:
        """A transfer of so many objects or fewer does not end."""
        slot = self.get(count)
        self.quarantine(slot)
        return slot


def make_area(rows: int = 8, *, batch: int = 4, quarantine_s: float = QUARANTINE_S) -> Area:
    return Area(total_bytes=rows * 64, batch_bytes=batch * 64, object_bytes=64, quarantine_s=quarantine_s)


def default_area(object_bytes: int) -> Area:
    """What the stores of a rank have with default settings."""
    settings = Settings()
    return Area(
        total_bytes=settings.staging_bytes // len(Kind),
        batch_bytes=settings.max_batch_bytes,
        object_bytes=object_bytes,
        quarantine_s=settings.quarantine_s,
    )


def rows_of(slot: Slot) -> range:
    return range(slot.first, slot.first + len(slot.rows))


@pytest.mark.parametrize("object_bytes", [4096, MIB, 5 * MIB, 16 * MIB, 32 * MIB])
class TestDefaultSettings:
    def test_two_transfers_at_a_time_are_full_while_all_goes_well(self, object_bytes):
        area = default_area(object_bytes)
        for _ in range(3):
            slots = [area.get(area.batch_objects) for _ in range(2)]
            assert {len(slot.rows) for slot in slots} == {64 * MIB // object_bytes}
            for slot in slots:
                area.give_back(slot)

    def test_after_two_transfers_that_never_ended_there_is_room(self, object_bytes):
        area = default_area(object_bytes)
        for _ in range(2):
            area.lose(area.batch_objects)
        assert area.take(1, 0.0) is not None


@pytest.mark.parametrize("object_bytes", [4096, MIB])
def test_store_whose_transfers_never_end_does_not_use_up_a_lane(object_bytes):
    """The breaker of a rank lets so few of them start within the quarantine that the rows last."""
    settings = Settings()
    area = default_area(object_bytes)
    breaker = Breaker(threshold=settings.breaker_failures, initial_s=settings.breaker_open_s, max_s=60.0)
    lost = 0
    for area.clock.now in map(float, range(1000)):
        while breaker.allow(area.clock.now):
            area.lose(area.batch_objects)
            lost += 1
            breaker.failure(area.clock.now)
    assert lost > 10


class TestRows:
    def test_of_a_late_transfer_are_used_by_nobody_before_the_bound(self):
        area = make_area(quarantine_s=5.0)
        area.clock.now = 1.0
        late = area.lose(4)
        for area.clock.now in (1.0, 5.9):
            slots = [area.get(2), area.get(2)]
            assert area.take(1, 0.0) is None
            assert not {row for slot in slots for row in rows_of(slot)} & set(rows_of(late))
            for slot in slots:
                area.give_back(slot)
        area.clock.now = 6.0
        assert area.get(4).address == late.address

    def test_transfer_takes_half_of_what_is_not_in_quarantine_at_most(self):
        area = make_area()
        first = area.get(8)
        assert len(first.rows) == 4
        assert len(area.get(8).rows) == 4  # what others use counts: it comes back soon
        area.quarantine(first)
        assert area.take(8, 0.0) is None

    def test_only_those_that_a_transfer_used_are_held_back(self):
        area = make_area(rows=9)
        area.lose(1)
        assert len(area.get(9).rows) == 4

    def test_last_one_can_be_taken_and_then_there_is_none(self):
        area = make_area(rows=2)
        for _ in range(2):
            assert len(area.lose(2).rows) == 1
        assert area.take(1, 0.0) is None
        area.clock.now = QUARANTINE_S
        assert len(area.get(2).rows) == 1

    def test_lie_one_after_the_other_in_registered_memory(self):
        area = make_area()
        registered = []
        area.register(lambda address, size: registered.append((address, size)))
        area.lose(3)
        slot = area.get(2)
        slot.rows[1] = 7
        assert slot.rows.shape == (2, 64)
        assert registered == [(area.buffer.data_ptr(), 8 * 64)]
        assert [slot.pointer(i)[0] - registered[0][0] for i in range(2)] == [3 * 64, 4 * 64]
        assert area.buffer[4 * 64 : 5 * 64].eq(7).all()

    def test_in_quarantine_are_counted(self):
        area = make_area()
        area.get(1)
        area.lose(3)
        assert area.quarantined() == 3

    @pytest.mark.parametrize(("begun", "ended", "quarantined"), [(0, 0, 0), (1, 0, 2), (2, 1, 2), (2, 2, 0)])
    def test_are_released_into_quarantine_unless_each_call_on_them_has_ended(self, begun, ended, quarantined):
        area = make_area()
        slot = area.get(2)
        motion = slot.subslot(1, 1).motion
        for step in [motion.begin] * begun + [motion.end] * ended:
            step()
        area.release(slot)
        assert (area.quarantined(), area.get(1).first) == (quarantined, quarantined)

    def test_of_a_slot_can_be_picked(self):
        slot = make_area().get(3)
        slot.rows[:, 0] = torch.tensor([5, 6, 7])
        assert [slot.some(rows)[:, 0].tolist() for rows in ([2], [0, 2], [0, 1, 2])] == [[7], [5, 7], [5, 6, 7]]
        assert slot.some([0, 1, 2]).data_ptr() == slot.address  # not a copy

    def test_of_a_slot_can_be_a_slot_of_their_own(self):
        area = make_area()
        area.get(1)
        slot = area.get(4)
        some = slot.subslot(2, 1)
        assert (rows_of(some), some.pointer(0), some.rows.data_ptr()) == (range(3, 4), slot.pointer(2), some.address)

    @pytest.mark.parametrize(("alone", "sizes"), [(False, [3, 3, 2]), (True, [6, 6])])
    def test_that_are_free_are_shared_among_the_threads(self, alone, sizes):
        area = Area(total_bytes=192, batch_bytes=192, object_bytes=16, quarantine_s=1.0, threads=3)
        assert [len(area.take(12, 0.0, **{"alone": True} if alone else {}).rows) for _ in sizes] == sizes

    def test_can_be_written_although_they_were_made_in_inference_mode(self):
        with torch.inference_mode():
            area = make_area()
        assert area.get(1).rows.fill_(7).eq(7).all()


class Cuda:
    """Notes the calls that page-lock memory. `cudaHostRegister` answers `code`."""

    def __init__(self, monkeypatch, code: int) -> None:
        self.calls: list[tuple[Any, ...]] = []
        runtime = SimpleNamespace(
            cudaHostRegister=lambda *place: self.calls.append(("lock", *place)) or code,
            cudaHostUnregister=lambda address: self.calls.append(("unlock", address)),
        )
        empty = torch.empty

        def allocate(size, *, dtype, device, pin_memory):
            self.calls.append(("allocate", device, pin_memory))
            return empty(size, dtype=dtype, device=device).fill_(1)  # old bytes of this process

        def kernel(size, *, device):
            self.calls.append(("kernel", empty(size).numel() > 0, device))
            raise RuntimeError("the error of the last call")

        monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
        monkeypatch.setattr(torch.cuda, "current_device", lambda: 3)
        monkeypatch.setattr(torch.cuda, "device", lambda index: nullcontext(self.calls.append(("device", index))))
        monkeypatch.setattr(torch, "empty", allocate)
        monkeypatch.setattr(torch, "zeros", kernel)


class TestMemory:
    def make(self, shared: bytearray | None, *, pin_memory: bool) -> StagingArea:
        sizes: dict[str, Any] = {"total_bytes": 128, "batch_bytes": 64, "object_bytes": 64, "quarantine_s": 1.0}
        return StagingArea(**sizes, pin_memory=pin_memory, allocate_shared={128: shared}.__getitem__)

    @pytest.mark.parametrize("can_share", [True, False])
    def test_is_shared_with_the_store_if_that_is_possible(self, monkeypatch, can_share):
        cuda, shared = Cuda(monkeypatch, 0), bytearray(128)
        self.make(shared if can_share else None, pin_memory=False).buffer.fill_(1)
        assert (cuda.calls, sum(shared)) == ([], 128 * can_share)

    @pytest.mark.parametrize("shared", [bytearray(128), None], ids=["shared", "private"])
    def test_is_page_locked_with_its_exact_size_as_long_as_the_area_lives(self, monkeypatch, shared):
        """But not unlocked at the exit of the process, when CUDA may be gone."""
        cuda, finalize, made = Cuda(monkeypatch, 0), staging.weakref.finalize, []
        monkeypatch.setattr(
            staging, "weakref", SimpleNamespace(finalize=lambda *a: made.append(finalize(*a)) or made[0])
        )
        area = self.make(shared, pin_memory=True)
        address = area.buffer.data_ptr()
        assert (cuda.calls, made[0].atexit) == ([("lock", address, 128, 0)], False)
        del area
        assert cuda.calls[1:] == [("device", 3), ("unlock", address)]

    def test_is_not_shared_if_cuda_cannot_page_lock_it(self, monkeypatch):
        cuda = Cuda(monkeypatch, 1)
        assert self.make(bytearray(128), pin_memory=True).buffer.numpy().tobytes() == bytes(128)
        assert cuda.calls[1:] == [("kernel", True, "cuda"), ("allocate", "cpu", True)]

    def test_stays_pageable_and_shared_if_pytorch_cannot_page_lock_any_either(self, monkeypatch):
        cuda, shared = Cuda(monkeypatch, 2), bytearray(128)
        monkeypatch.setattr(torch, "empty", Mock(side_effect=RuntimeError("CUDA error: out of memory")))
        self.make(shared, pin_memory=True).buffer.fill_(1)
        assert sum(shared) == 128
        assert cuda.calls[1:] == [("kernel", True, "cuda")] * 2

    @pytest.mark.parametrize(
        ("available", "error", "why"),
        [(127, None, "this host has only 127 bytes left; use less")]
        + [
            (128, error, "this host cannot allocate so much; use less")
            for error in (RuntimeError, MemoryError, OSError)
        ],
    )
    def test_that_the_host_lacks_is_refused_with_the_size_for_saves_and_loads(self, monkeypatch, available, error, why):
        monkeypatch.setattr(staging, "memory_available", lambda: available)
        monkeypatch.setattr(mmap, "mmap", Mock(side_effect=error))
        with pytest.raises(ConfigError) as refusal:
            self.make(None, pin_memory=False)
        assert (refusal.value.field, refusal.value.value, refusal.value.remedy) == ("staging_bytes", 256, why)


class TestWaiting:
    @pytest.mark.parametrize("end", [StagingArea.give_back, lambda area, _slot: area.close()], ids=["rows", "closed"])
    def test_ends_when_rows_come_back_or_there_will_be_none(self, end):
        area = make_area(rows=1)
        held, got = area.get(1), []
        waits = threading.Thread(target=lambda: got.append(area.take(1, HANG_S)))
        waits.start()
        end(area, held)
        waits.join(HANG_S / 2)
        assert [slot is None for slot in got] == [end is not StagingArea.give_back]

    def test_is_bounded_and_nobody_else_waits_before_a_row_has_come_back(self):
        """Each of them may hold KV blocks meanwhile."""
        area = make_area(rows=1)
        held = area.get(1)
        assert area.take(1, 0.05) is None
        with mock.patch.object(area._changed, "wait", side_effect=AssertionError("it waits")):
            assert area.take(1, HANG_S) is None
        area.give_back(held)
        assert self._is_waited_for(area, HANG_S)

    def test_may_be_short(self):
        assert any(
            self._is_waited_for(make_area(rows=1), 0.9) for _ in range(10)
        )  # on a busy machine it comes too late

    def _is_waited_for(self, area: Area, timeout_s: float) -> bool:
        """Whether the one row, which somebody has for a moment, is waited for."""
        later = threading.Timer(0.02, area.give_back, [area.get(1)])
        later.start()
        slot = area.take(1, timeout_s)
        later.join()
        return slot is not None


@pytest.mark.parametrize("seed", range(5))
def test_no_row_is_ever_in_two_transfers(seed):
    rng, area = random.Random(seed), make_area(rows=32, batch=16, quarantine_s=6.0)
    busy: dict[int, float] = {}  # row -> until when it is not free
    out: list[Slot] = []
    taken = 0
    for _ in range(400):
        area.clock.now += rng.random()
        slot = area.take(rng.randint(1, 16), 0.0)
        if slot is not None:
            taken += 1
            assert rows_of(slot).stop <= 32
            assert all(busy.get(row, 0.0) <= area.clock.now for row in rows_of(slot))
            busy |= dict.fromkeys(rows_of(slot), float("inf"))
            out.append(slot)
        while out and (slot is None or rng.random() < 0.6):
            over = out.pop(rng.randrange(len(out)))
            late = rng.random() < 0.4
            (area.quarantine if late else area.give_back)(over)
            busy |= dict.fromkeys(rows_of(over), area.clock.now + 6.0 if late else 0.0)
    assert taken > 100


@pytest.mark.parametrize(("rows", "batch"), [(1, 1), (4, 1), (1, 4)])
def test_one_object_must_fit(rows, batch):
    assert len(make_area(rows, batch=batch).get(1).rows) == 1
    for total, most in ((rows * 64, 63), (63, batch * 64)):
        with pytest.raises(ConfigError) as error:
            Area(total_bytes=total, batch_bytes=most, object_bytes=64, quarantine_s=1.0)
        assert (error.value.field, error.value.value) == ("max_batch_bytes", most)
        assert "one KV block of this rank takes 64 bytes; raise max_batch_bytes" in error.value.remedy


@pytest.mark.parametrize(("total_bytes", "rows"), [(64, 1), (320, 4)])
def test_a_row_has_room_for_the_trailer_even_if_the_settings_fit_only_the_kv(total_bytes, rows):
    area = Area(total_bytes=total_bytes, batch_bytes=64, object_bytes=64, trailer_bytes=16, quarantine_s=1.0)
    assert (area.get(1).pitch, area.buffer.nbytes) == (80, rows * 80)


@pytest.mark.parametrize(("object_bytes", "pages"), [(100, 1), (mmap.PAGESIZE, 1), (mmap.PAGESIZE + 1, 2)])
def test_rows_for_files_are_whole_pages(object_bytes, pages):
    size = 8 * mmap.PAGESIZE
    area = Area(total_bytes=size, batch_bytes=size, object_bytes=object_bytes, quarantine_s=1.0, page_aligned=True)
    slot = area.get(2)
    assert (len(area), slot.address % mmap.PAGESIZE, len(slot.memory(1))) == (8 // pages, 0, pages * mmap.PAGESIZE)


def test_rows_for_files_are_private_and_ask_for_huge_pages():
    area = Area(total_bytes=4 * MIB, batch_bytes=MIB, object_bytes=MIB, quarantine_s=1.0, page_aligned=True)
    maps = Path("/proc/self/smaps").read_text(encoding="utf-8")
    (flags,) = [
        flags.split()
        for begin, end, flags in re.findall(r"^(\w+)-(\w+) .*?^VmFlags:(.*?)$", maps, re.MULTILINE | re.DOTALL)
        if int(begin, 16) <= area.buffer.data_ptr() < int(end, 16)
    ]
    assert "sh" not in flags
    assert ("hg" in flags) == Path("/sys/kernel/mm/transparent_hugepage").exists()


def test_a_kernel_without_huge_pages_gives_ordinary_pages(monkeypatch):
    monkeypatch.setattr(mmap, "MADV_HUGEPAGE", -1)
    area = Area(total_bytes=MIB, batch_bytes=MIB, object_bytes=MIB, quarantine_s=1.0, page_aligned=True)
    assert area.buffer.nbytes == MIB


@pytest.mark.parametrize(
    ("rows", "most", "spare"), [(32, 9, (28, 4)), (32, 3, (29, 3)), (17, 9, (15, 2)), (4, 9, (3, 1))]
)
def test_work_in_the_background_gets_at_most_an_eighth_of_the_rows_from_the_end(rows, most, spare):
    slot = make_area(rows).take_spare(most)
    assert (slot.first, len(slot.rows)) == spare


def test_work_in_the_background_gets_rows_only_while_more_than_half_are_free():
    area = make_area(8)
    area.get(3)
    assert (area.take_spare(1).first, area.take_spare(1)) == (7, None)


def test_work_in_the_background_gets_the_last_of_the_longest_free_stretches():
    area = make_area(32)
    slots = [area.get(1) for _ in range(32)]
    for slot in slots:
        if slot.first % 4 != 3 and slot.first != 30:
            area.give_back(slot)
    spare = area.take_spare(9)
    assert (spare.first, len(spare.rows)) == (24, 3)


@pytest.mark.parametrize(("rows", "taken"), [(1, 0), (2, 0), (32, 15)])
def test_work_in_the_background_gets_the_last_spare_row_and_no_more(rows, taken):
    area = make_area(rows)
    for _ in range(taken):
        area.get(1)
    assert (len(area.take_spare(9).rows), area.take_spare(9)) == (1, None)


def test_a_slot_and_its_parts_know_where_their_rows_begin():
    slot = make_area().get(3)
    addresses = [row.data_ptr() for row in slot.rows]
    assert (list(slot.addresses), list(slot.subslot(1, 2).addresses)) == (addresses, addresses[1:])
    assert slot.subslot(0, 3) is slot


@pytest.mark.parametrize(("object_bytes", "pitch"), [(64, 64), (65, 80)])
def test_rows_are_aligned_for_the_copy_loop(object_bytes, pitch):
    slot = Area(total_bytes=256, batch_bytes=256, object_bytes=object_bytes, quarantine_s=1.0).take(1, 0.0)
    assert (slot.address % 16, slot.pitch) == (0, pitch)
