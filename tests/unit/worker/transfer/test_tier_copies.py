"""Copies between tiers: only what a load would take reaches the other tier, and it arrives as a tier stores it."""

from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest

from kvledger.keys import COMPRESSED, RETIRED, Form
from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind
from kvledger.worker.transfer import codec
from kvledger.worker.transfer.batch import Staged
from kvledger.worker.transfer.keeper.copies import copy_down
from tests.support.zstd import compress
from tests.unit.worker.ranks import Rank
from tests.unit.worker.transfer.test_encrypted_transfers import EncryptedRank, flipped
from tests.unit.worker.transfer.test_load_paths import Loader
from tests.unit.worker.two_layers import OWN, stored


def copied(rank: Rank, source: str, blocks: tuple[int, ...], **fields: Any) -> dict[str, bytes]:
    """What another tier gets of these blocks from the rank's tier `source`."""
    written, objects = {}, rank.context.objects

    def write(stored, **_: Any) -> None:
        written.update({one.key: bytes(one.row[: one.size]) for one in stored})

    target: Any = SimpleNamespace(write=write)
    job = rank.start(Kind.LOAD, blocks, job_id=2, **fields)
    slot = rank.staging.take(len(blocks), 0.0)
    assert slot is not None
    other = rank.context.store if source == "shared" else rank.context.shared
    with mock.patch.object(type(other), "read_keys", lambda _, keys, *__: [Code.OBJECT_NOT_FOUND] * len(keys)):
        copy_down(rank.context, target, job, objects.object_groups(job)[0], slot)
    return written


@pytest.mark.parametrize(
    ("source", "form", "fates", "right"),
    [
        ("store", OWN, {5: "wrong", 1: "missing", 2: "shared", 3: "without sums"}, (2, 3)),
        ("shared", OWN, {5: "overwritten", 1: "elsewhere", 2: "shared", 3: "without sums"}, (2,)),
        ("shared", OWN, {1: "elsewhere"}, ()),
        ("shared", Form(COMPRESSED), {4: "cut off", 6: "overwritten", 2: "shared", 3: "shared"}, (2, 3)),
    ],
)
def test_only_right_objects_are_copied_and_each_copy_has_its_sums(source, form, fates, right):
    """Shared memory may change during a read, so there an object without sums proves nothing."""
    rank = Loader("loop", form, fates)
    wanted = dict(stored(block, form).popitem() for block in right)
    assert copied(rank, source, tuple(fates), forms=(form,) * len(fates)) == wanted


def test_a_cut_object_is_not_copied_even_if_new_memory_still_holds_its_end(monkeypatch):
    form = Form(COMPRESSED)
    rank, earlier = Loader("loop", form, {3: "cut off"}), np.frombuffer(stored(3, form).popitem()[1], np.uint8)
    monkeypatch.setattr(codec, "np", SimpleNamespace(empty=lambda *_: earlier.copy(), uint8=np.uint8))
    assert copied(rank, "shared", (3,), forms=(form,)) == {}


@pytest.mark.parametrize("source", ["store", "shared"])
def test_only_authentic_objects_are_copied_and_each_gets_its_sums(source):
    rank = EncryptedRank()
    rank.save()
    objects, names = rank.backend.objects, rank.names
    objects[names[0]], objects[names[1]] = flipped(objects[names[0]]), objects[names[7]]
    rank.share({block: objects[names[block]] for block in (0, 1, 2, 3)})
    assert copied(rank, source, (0, 1, 2, 3)) == dict(stored(block).popitem() for block in (2, 3))
    assert (names[0] in objects) == (source == "shared"), "only a get shows that an object is wrong"


def test_a_copy_into_the_store_may_be_evicted():
    rank = Rank()
    slot = rank.staging.take(1, 0.0)
    assert (rank.context.store.write([Staged("key01", slot, 0, 8)]), rank.backend.kept) == ([0], set())


def test_only_a_failed_question_to_the_store_is_a_fault():
    rank = Rank()
    rank.store.answers = {("exists", 1): 1, ("exists", 2): Code.RPC_FAIL}
    assert rank.context.store.has(["key00", "key01", "key02"]) == [0, 1, Code.RPC_FAIL]
    assert rank.faults.counts() == {"exists RPC_FAIL": 1}


@pytest.mark.parametrize("form", [OWN, Form(RETIRED)], ids=str)
def test_shared_memory_gives_a_copy_only_objects_that_have_sums(form):
    rank = Loader("loop", form, {2: "shared"})
    key, data = stored(2, form).popitem()
    (group,) = rank.context.objects.object_groups(rank.start(Kind.LOAD, (2,), forms=(form,)))
    sizes = rank.context.shared.read_keys([key], group, rank.staging.take(2, 0.0))
    assert sizes == [len(data) if form == OWN else 0]


def test_a_compressed_object_under_a_key_of_format_2_is_not_copied():
    rank = Loader("loop", OWN, {2: "shared"})
    for key, data in rank.memory.items():
        row = data.copy()
        rank.memory[key] = row[: compress(row)]
    assert copied(rank, "shared", (2,)) == {}


def test_a_row_of_format_2_is_not_packed():
    rank = Rank()
    (group,) = rank.context.objects.object_groups(rank.start(Kind.STORE, (2,)))
    slot = rank.staging.take(1, 0.0)
    assert (codec.pack_row(group, slot, 0, "key"), bool(slot.rows.any())) == (group.object_bytes, False)
