"""Staged loads on each path: out of shared memory or by a get, with the copy loop or with PyTorch, whole objects or heads.

The rules: shared memory counts only with a right sum, a get brings the rest, and a block is either right or empty.
"""

import random
from functools import partial
from typing import Any, cast
from unittest import mock

import numpy as np
import pytest

from kvledger.keys import CHECKED, COMPRESSED, RETIRED, Form, KeySpace
from kvledger.local_store.shared_memory import Located
from kvledger.observe import metrics
from kvledger.protocol import Kind, Result
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.head_ranges import source_bytes
from kvledger.worker.transfer.load.loads import StagedLoad
from kvledger.worker.transfer.store.shared import NO_PROOF
from tests.support.zstd import compress
from tests.unit.worker.ranks import PASSED, before
from tests.unit.worker.two_layers import OWN, WAYS, TwoLayerRank, stored

FORMS = (OWN, Form(CHECKED, 1), Form(CHECKED, 4), Form(COMPRESSED), Form(RETIRED), Form(RETIRED, 4))
UNPROVEN = ("overwritten", "without sums", "wrong")
"""Shared memory has these objects in the right size, and their sums do not fit. Only a wrong object is also wrong in a get."""
FATES = ("shared", "elsewhere", "cut off", "missing", *UNPROVEN)
LOCATE_S = 0.25


class Loader(TwoLayerRank):
    """The rank also stands in for its `SharedMemory`."""

    def __init__(self, way: str, form: Form, fates: dict[int, str], *, by_layer: bool = False) -> None:
        super().__init__(way, by_layer=by_layer)
        self.form, self.fates, self.by_layer, self.clock.now = form, fates, by_layer, 1.0
        self.memory: dict[str, Any] = {}
        self.said: set[str] = set()
        self.say_once = self.said.add
        self.context.store.calls.shared = cast("Any", self)
        self.context.store.calls.meter.on = True
        self.cache.zero_()
        for block, fate in fates.items():
            make = partial(stored, block, form, by_layer=by_layer, sums=fate != "without sums")
            if fate != "missing":
                self.backend.objects |= make(flipped=fate == "wrong")
            if fate not in ("missing", "elsewhere"):
                shared = make(flipped=fate in ("wrong", "overwritten"))
                self.memory |= {key: np.frombuffer(data, np.uint8) for key, data in shared.items()}
            if fate == "cut off":  # the right bytes lie behind the end, so only the size can tell
                *_, last = shared
                self.memory[last] = self.memory[last][:-2]

    def locate(self, keys: list[str]) -> Located | None:
        self.clock.now += LOCATE_S
        places = {key: (data.ctypes.data, len(data)) for key, data in self.memory.items() if key in keys}
        return Located(cast("Any", None), places) if places else None

    def load(self) -> list[Any]:
        job = self.start(Kind.LOAD, tuple(self.fates), forms=(self.form,) * len(self.fates))
        StagedLoad(self.context, self.staging, self.staging.batch_objects).run(job, PASSED)
        return self.reports()


def check_load(rank: Loader) -> None:
    def blocks(*fates: str) -> list[int]:
        return [block for block, fate in rank.fates.items() if fate in fates]

    has_sums, bad = rank.form.format != RETIRED, blocks("wrong", "missing")
    shared, wanted = blocks("shared") if has_sums else [], rank.kv.clone()
    wanted[:, [block for block in range(8) if block in bad or block not in rank.fates]] = 0
    positions = tuple(map([*rank.fates].index, bad))
    assert rank.load() == [(Result.FAILED if bad else Result.DONE, positions)]
    assert rank.cache.equal(wanted)
    assert {block for _, asked in rank.calls() for block in asked} == rank.fates.keys() - shared
    assert rank.said == ({NO_PROOF} if blocks(*UNPROVEN) or not has_sums else set())

    faults = rank.faults.counts()
    assert faults.pop("get wrong checksum", 0) == len(blocks("wrong"))
    assert [*faults] == ["get OBJECT_NOT_FOUND"] * bool(blocks("missing"))
    whole = {block for block in rank.fates if stored(block, rank.form).keys() <= rank.backend.objects.keys()}
    assert whole == rank.fates.keys() - bad, "only a wrong object is removed"

    figures = rank.context.store.calls.meter.take({})
    size = sum(len(stored(b, Form(rank.form.format), by_layer=rank.by_layer).popitem()[1]) for b in shared)
    assert figures.get(metrics.SHARED_BYTES.series("1", "get")) == (size or None)
    assert cast("Any", figures[metrics.CALL_TIME.series("1", "get")])[0] == (LOCATE_S if shared else 0)


@pytest.mark.parametrize("by_layer", [False, True], ids=["heads first", "layers first"])
@pytest.mark.parametrize("way", WAYS)
def test_each_block_comes_from_shared_memory_if_that_proves_it_and_else_from_a_get(way, by_layer):
    draw = random.Random(f"{way} {by_layer}")
    for form in FORMS:
        possible = ("shared", "missing") if form.format == RETIRED else FATES
        mixed = [[fate, "shared", *draw.choices(possible, k=draw.randint(0, 2))] for fate in possible]
        for fates in (["cut off"], *mixed):
            check_load(Loader(way, form, dict(zip(draw.sample(range(8), 4), fates, strict=False)), by_layer=by_layer))


@pytest.mark.parametrize(
    ("way", "form", "by_layer", "in_place"),
    [
        ("loop", OWN, True, True),
        ("loop", Form(CHECKED, 1), False, True),
        ("loop as beside a GPU", OWN, False, True),
        ("loop", Form(CHECKED, 1), True, False),
        ("loop", Form(COMPRESSED), False, False),
    ],
)
def test_the_loop_reads_shared_memory_itself_where_it_can(monkeypatch, way, form, by_layer, in_place):
    rank, read, reads = Loader(way, form, {2: "shared"}, by_layer=by_layer), Located.read, []
    monkeypatch.setattr(Located, "read", lambda *arguments: reads.append(1) or read(*arguments))
    by_pytorch = before(rank.layout, "scatter", lambda: None)
    assert rank.load() == [(Result.DONE, ())]
    assert (not reads, bool(by_pytorch)) == (in_place, rank.layout.via_buffer)


@pytest.mark.parametrize(("way", "slots"), [("loop", 0), ("loop as beside a GPU", 1), ("PyTorch", 2)])
def test_a_hit_in_shared_memory_asks_the_master_once_and_needs_slots_only_without_the_loop(way, slots):
    rank = Loader(way, OWN, dict.fromkeys((1, 4, 2, 6, 3, 5), "shared"))
    calls, taken = before(rank, "locate", lambda: None), before(rank.staging, "take", lambda: None)
    job = rank.start(Kind.LOAD, tuple(rank.fates))
    rank.context.shared.locations.open(job)
    StagedLoad(rank.context, rank.staging, rank.staging.batch_objects).run(job, PASSED)
    assert (rank.reports(), rank.calls(), len(calls), len(taken)) == ([(Result.DONE, ())], [], 1, slots)


def test_an_engine_that_shares_with_no_other_size_loads_from_shared_memory():
    rank, key = Loader("loop", OWN, {2: "missing"}), "kvl2@n.e@r1@g0@02"
    object.__setattr__(rank.context.objects, "key_space", KeySpace(namespace="n"))
    rank.memory[key] = np.frombuffer(stored(2).popitem()[1], np.uint8).copy()
    rank.context.objects.checksum.sign(rank.memory[key], "kvl2@n.e@r0@g0@02")
    assert (rank.load(), rank.cache[:, 2].equal(rank.kv[:, 2])) == ([(Result.DONE, ())], True)


def test_only_an_object_of_format_3_is_unpacked():
    rank = Loader("PyTorch", OWN, {2: "shared"})
    for key, data in rank.memory.items():
        rank.memory[key] = (row := data.copy())[: compress(row)]
    assert (rank.load(), rank.calls()) == ([(Result.DONE, ())], [("get", [2])])


@pytest.mark.parametrize("fate", ["shared", "elsewhere"])
def test_the_loop_writes_no_block_of_a_load_that_was_given_up(fate):
    rank = Loader("loop", OWN, {2: fate})
    before(*((rank, "locate") if fate == "shared" else (rank.store, "get")), partial(rank.ledger.give_up, 1))
    assert (rank.load(), bool(rank.cache.any())) == ([(Result.INDETERMINATE, (0,))], False)


@pytest.mark.parametrize("form", [Form(CHECKED, 1), Form(CHECKED, 4), Form(RETIRED, 4)], ids=str)
def test_the_size_of_another_engines_object_is_known(form):
    rank = Loader("loop", form, {})
    (group,) = rank.context.objects.object_groups(rank.start(Kind.LOAD, (2,), forms=(form,)))
    assert source_bytes(rank.context.objects, group, 4 // form.of) == len(stored(2, form).popitem()[1])


@pytest.mark.parametrize(("rows", "most"), [(4, 1), (34, 6), (3000, 512)])
def test_a_long_batch_leaves_rows_for_three_other_long_batches_and_for_short_hits(rows, most):
    staging = StagingArea(total_bytes=16 * rows, batch_bytes=16, object_bytes=16, pin_memory=False, quarantine_s=1.0)
    assert StagedLoad(TwoLayerRank("loop").context, staging, staging.batch_objects).long_batch == most


@pytest.mark.parametrize(("long_batch", "sizes"), [(1, [4, 3]), (6, [6, 1])])
def test_beside_a_gpu_a_copy_out_of_shared_memory_may_take_most_rows_because_it_cannot_hang(long_batch, sizes):
    rank = Loader("loop as beside a GPU", OWN, dict.fromkeys(range(1, 8), "shared"))
    load = StagedLoad(rank.context, rank.staging, rank.staging.batch_objects)
    load.long_batch = long_batch
    with mock.patch.object(rank.layout, "scatter", wraps=rank.layout.scatter) as scatter:
        load.run(rank.start(Kind.LOAD, tuple(rank.fates)), PASSED)
    assert [len(call.args[0]) for call in scatter.call_args_list] == sizes
    assert (rank.loaded(), rank.calls()) == (set(rank.fates), [])


def test_a_form_that_shared_memory_lacks_does_not_keep_the_other_forms_from_shared_memory():
    rank = Loader("loop", Form(COMPRESSED), {2: "shared"})
    rank.backend.objects |= stored(1)
    StagedLoad(rank.context, rank.staging, rank.staging.batch_objects).run(
        rank.start(Kind.LOAD, (1, 2), forms=(OWN, rank.form)), PASSED
    )
    assert (rank.loaded(), rank.calls()) == ({1, 2}, [("get", [1])])


def test_one_call_to_the_master_locates_the_objects_of_all_waiting_loads():
    rank = Loader("loop", OWN, {1: "shared", 2: "shared"})
    calls = before(rank, "locate", lambda: None)
    jobs = [rank.start(Kind.LOAD, (block,), job_id=block) for block in rank.fates]
    for job in jobs:
        rank.context.shared.locations.open(job)
    for job in jobs:
        StagedLoad(rank.context, rank.staging, rank.staging.batch_objects).run(job, PASSED)
    assert (rank.loaded(), rank.calls(), len(calls)) == ({1, 2}, [], 1)
