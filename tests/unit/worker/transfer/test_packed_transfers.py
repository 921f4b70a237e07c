"""bf16 KV on each way into a tier and back, between engines of any tensor parallel size."""

import collections
import ctypes
import functools
import itertools
from base64 import b64decode
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import numpy as np
import pytest
import torch

from harness.packed import unpacked
from kvledger.keys import CHECKED, ENCRYPTED, PACKED, UNCHECKED, Form
from kvledger.local_store.encrypted_memory import EncryptedLocated
from kvledger.local_store.shared_memory import Located
from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind, Result
from kvledger.secret import Secret
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Stored
from kvledger.worker.memory import one_pass, packing
from kvledger.worker.memory.intact import IntactCheck
from kvledger.worker.memory.pack_loop import Instructions
from kvledger.worker.transfer.head_ranges import Fetched, collect_heads
from kvledger.worker.transfer.keeper.copies import copy_down
from kvledger.worker.transfer.keeper.prefetcher import Prefetcher
from kvledger.worker.transfer.load.loads import StagedLoad, TierLoad
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.send_queue import SendQueue
from kvledger.worker.transfer.store import batches
from tests.support.bf16 import like_kv
from tests.support.ciphers import decrypted_bytes, name_of
from tests.support.samples import sample
from tests.support.secret_files import FIRST
from tests.support.watched import for_rank
from tests.unit.worker.ranks import PASSED, SETTINGS, Rank, before

SECRET = Secret(FIRST)
BLOCKS = (5, 2, 7, 4, 1, 6, 3, 0)
KV = like_kv((3, 8, 4, 10, 128))
"""Three layers of eight blocks of four heads. Block 4 is noise, and so are two heads of block 6."""
KV[:, 4] = np.random.default_rng(0).integers(0, 0x7F00, KV[:, 4].shape)
KV[:, 6, :2] = KV[:, 4, :2]
HEAD_BYTES = KV[:, 0, 0].nbytes
DONE = [(Result.DONE, ())]
PROTECTIONS = {
    "plain": {"format": PACKED},
    "store_secret": {"format": PACKED, "store_secrets": (SECRET,)},
    "secret_file": {"format": ENCRYPTED, "secrets": (SECRET,)},
}
SOURCES = ["store", "shared memory", "disk"]

portable_loops = functools.cache(lambda: packing.PackLoops(Instructions(), cpu_features=""))


@pytest.fixture(autouse=True)
def small_portions(monkeypatch):
    monkeypatch.setattr(one_pass, "PRIVATE_BYTES", 6 * HEAD_BYTES)
    monkeypatch.setattr(batches, "BUFFER_BYTES", 13 * HEAD_BYTES)
    packing.pack_loops()
    monkeypatch.setattr(packing, "has_fast_path", lambda: True)


def opened(folder, context):
    tier = DiskTier(folder)
    tier.open()
    return for_rank(tier, context)


class PackingRank(Rank):
    """One of `shards` ranks. `keys` replaces fields of its key space."""

    def __init__(self, protection="plain", *, shards=2, shard=-1, gpu=False, dtype=torch.bfloat16, keys=(), **settings):
        self.kv = torch.from_numpy(KV.view(np.int16)).chunk(shards, dim=2)[shard]
        self.cache = self.kv.clone(memory_format=torch.contiguous_format)
        settings = replace(SETTINGS, max_batch_bytes=1 << 20, **settings)
        key_fields = PROTECTIONS[protection] | dict(keys)
        self._build(settings, list(self.cache.view(dtype)), shards, shard % shards, **key_fields)
        self.layout.via_buffer = gpu
        self._add_staging(4, self.layout.object_bytes + self.context.objects.bytes_beside_kv)
        self.protection, self.say_once = protection, lambda _: None

    def save(self, keepers=()):
        """Returns the plain objects by key."""
        queue, job = SendQueue(self.clock), self.start(Kind.STORE, BLOCKS)
        saver = StagedSave(self.context, self.staging, queue, refused_retry_s=1.0, keepers=keepers)
        saver.gather(job, PASSED)
        saver.send(queue.drain())
        assert self.reports() == DONE
        keys, found = self.context.objects.object_keys(job), self.backend.objects
        if self.protection == "plain":
            return {key: found[key] for key in keys}
        return {key: decrypted_bytes(SECRET, key, found[name_of(SECRET, key)]) for key in keys}

    def locate(self, keys):
        own = getattr(self.context.store.calls.client, "cipher", None)
        names = dict(zip(keys, own.names(keys) if own else keys, strict=True))
        places = {key: (ctypes.addressof(self.memory[name]), len(self.memory[name])) for key, name in names.items()}
        return EncryptedLocated(cast("Any", None), places, names, own) if own else Located(cast("Any", None), places)

    def load(self, source, stored, plain, folder, of=0):
        """`stored` is the store's memory, and `plain` has the same objects decrypted."""
        self.cache.zero_()
        load = StagedLoad(self.context, self.staging, self.staging.batch_objects)
        if source == "store":
            self.backend.objects = dict(stored)
        elif source == "shared memory":
            self.memory = {name: ctypes.create_string_buffer(data, len(data)) for name, data in stored.items()}
            self.context.store.calls.shared = cast("Any", self)
        else:
            self.tier = opened(folder, self.context)
            files = stored if self.protection == "secret_file" else plain
            self.tier.tier.write_new(
                [Stored(key, memoryview(data), len(data)) for key, data in files.items()], durable=False
            )
            load = TierLoad(self.context, self.staging, self.tier, Prefetcher(self.context, self.tier, self.staging))
        forms = (Form(self.context.objects.key_space.format, of),) * len(BLOCKS) if of else ()
        load.run(self.start(Kind.LOAD, BLOCKS, job_id=2, forms=forms), PASSED)
        return self.reports()

    def loaded(self):
        """The blocks that have their KV. All other blocks must be empty."""
        right = {block for block in range(8) if self.cache[:, block].equal(self.kv[:, block])}
        assert not self.cache[:, sorted(set(range(8)) - right)].any()
        return right


def saved(protection, shards=2, *, sums=False, **options):
    """What all ranks of an engine store: the store's memory, and the plain objects. With `sums`, files can be made of these."""
    stored, plain = {}, {}
    for shard in range(shards):
        writer = PackingRank(protection, shards=shards, shard=shard, **options)
        plain |= (PackingRank(shards=shards, shard=shard, **options) if sums else writer).save()
        stored |= writer.backend.objects
    return stored, plain


def saved_for(source, protection, shards=2, **options):
    return saved(protection, shards, sums=(source, protection) == ("disk", "store_secret"), **options)


@pytest.mark.parametrize("protocol", ["tcp", "rdma"])
@pytest.mark.parametrize("gpu", [False, True])
@pytest.mark.parametrize("protection", PROTECTIONS)
def test_a_save_packs_each_head_and_leaves_noise_plain(protection, gpu, protocol):
    rank = PackingRank(protection, protocol=protocol)
    rank.layout.via_buffer = gpu
    for block, data in zip(BLOCKS, rank.save().values(), strict=True):
        if block == 4:
            assert len(data) == 2 * HEAD_BYTES + 32
        else:
            assert len(data) < 0.75 * 2 * HEAD_BYTES
            assert unpacked(data)[:-32] == KV[:, block, 2:].swapaxes(0, 1).tobytes()


def test_an_object_is_packed_once_however_often_it_is_sent():
    rank = PackingRank()
    queue = SendQueue(rank.clock)
    saver = StagedSave(rank.context, rank.staging, queue, refused_retry_s=1.0)
    rank.store.answers["put", 2] = int(Code.NO_AVAILABLE_HANDLE)
    saver.gather(rank.start(Kind.STORE, BLOCKS), PASSED)
    saver.send(queue.drain())
    assert rank.reports() == []
    rank.store.answers = {}
    saver.send(queue.drain())
    assert (rank.reports(), rank.backend.objects) == (DONE, PackingRank().save())


@pytest.mark.parametrize("options", [{"compression": "off"}, {"dtype": torch.float32}, {"slow": True}], ids=str)
@pytest.mark.parametrize("protection", PROTECTIONS)
@pytest.mark.parametrize("source", SOURCES)
def test_a_rank_that_writes_plain_objects_loads_packed_ones(tmp_path, monkeypatch, protection, source, options):
    objects, options = saved_for(source, protection), dict(options)
    if options.pop("slow", False):
        monkeypatch.setattr(packing, "has_fast_path", lambda: False)
        monkeypatch.setattr(packing, "pack_loops", portable_loops)
    assert set(map(len, PackingRank(protection, **options).save().values())) == {2 * HEAD_BYTES + 32}
    reader = PackingRank(protection, **options)
    assert (reader.load(source, *objects, tmp_path), reader.loaded()) == (DONE, set(BLOCKS))


@pytest.mark.parametrize("protocol", ["tcp", "rdma"])
@pytest.mark.parametrize("gpu", [False, True])
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize(
    ("protection", "shards"), [*((one, n) for one in ("plain", "store_secret") for n in (1, 2, 4)), ("secret_file", 2)]
)
def test_a_hit_gives_the_saved_bytes(tmp_path, protection, shards, source, gpu, protocol):
    objects = saved_for(source, protection, shards, protocol=protocol)
    reader = PackingRank(protection, gpu=gpu, protocol=protocol)
    assert reader.load(source, *objects, tmp_path, of=0 if shards == 2 else shards) == DONE
    assert reader.loaded() == set(BLOCKS)


@pytest.mark.parametrize("shard", range(4))
@pytest.mark.parametrize("source", SOURCES)
def test_each_rank_gets_its_own_heads_out_of_one_object(tmp_path, source, shard):
    reader = PackingRank(shards=4, shard=shard)
    assert (reader.load(source, *saved("plain", 1), tmp_path, of=1), reader.loaded()) == (DONE, set(BLOCKS))


@pytest.mark.parametrize(("buffer_heads", "blocks_per_get"), [(1, [1] * 8), (13, [3, 1, 3, 1])])
def test_objects_of_another_size_are_read_once_through_one_buffer(tmp_path, monkeypatch, buffer_heads, blocks_per_get):
    monkeypatch.setattr(batches, "BUFFER_BYTES", buffer_heads * HEAD_BYTES)
    reader = PackingRank()
    assert reader.load("store", *saved("plain", 1), tmp_path, of=1) == DONE
    assert [len(blocks) for _, blocks in reader.calls()] == blocks_per_get
    assert (reader.faults.counts(), reader.context.store.buffers.quarantined_bytes()) == ({}, 0)


@pytest.mark.parametrize("gpu", [False, True])
@pytest.mark.parametrize("shards", [2, 4])
@pytest.mark.parametrize(
    ("protection", "options"),
    [
        ("plain", {"keys": {"format": CHECKED}, "compression": "off"}),
        ("store_secret", {"keys": {"format": UNCHECKED}, "compression": "off", "integrity": "off"}),
    ],
    ids=["only a checksum", "only a cipher"],
)
def test_shared_memory_alone_serves_objects_that_are_never_packed(tmp_path, protection, options, shards, gpu):
    reader = PackingRank(protection, gpu=gpu, **options)
    objects = saved(protection, shards, **options)
    assert reader.load("shared memory", *objects, tmp_path, of=0 if shards == 2 else shards) == DONE
    assert (reader.loaded(), reader.calls()) == (set(BLOCKS), [])


@pytest.mark.parametrize(
    ("protection", "shards", "gpu", "may_hang"),
    [
        ("store_secret", 2, False, set()),
        ("store_secret", 4, False, {True}),
        ("store_secret", 4, True, {False}),
        ("plain", 4, True, {True}),
    ],
)
def test_which_loads_from_shared_memory_take_staging_rows(tmp_path, protection, shards, gpu, may_hang):
    """The copy loop needs no rows. Long batches beside a GPU also take the rows that no call to the store may have."""
    reader = PackingRank(protection, gpu=gpu)
    with mock.patch.object(reader.staging, "take", wraps=reader.staging.take) as take:
        assert reader.load("shared memory", *saved(protection, shards), tmp_path, of=0 if shards == 2 else 4) == DONE
    assert {call.kwargs["may_hang"] for call in take.call_args_list} == may_hang


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("shards", [2, 4])
def test_a_packed_object_under_a_key_of_format_2_is_not_loaded(tmp_path, shards, source):
    stored, reader = {}, PackingRank(keys={"format": CHECKED})
    (packer,) = PackingRank(shards=shards).context.objects.packers.values()
    for shard in range(shards):
        writer = PackingRank(shards=shards, shard=shard, keys={"format": CHECKED})
        writer.context.objects.packers[writer.layout] = packer
        stored |= writer.save()
    reader.load(source, stored, stored, tmp_path, of=0 if shards == 2 else shards)
    assert reader.loaded() <= {4}  # noise is stored plain


@pytest.mark.parametrize("source", SOURCES)
def test_a_block_is_put_together_from_a_plain_and_a_packed_object(tmp_path, source):
    stored, plain = saved("plain", protocol="rdma")
    assert {len(data) > 2 * HEAD_BYTES for key, data in plain.items() if key.endswith("06")} == {True, False}
    reader = PackingRank(shards=1, protocol="rdma")
    assert (reader.load(source, stored, plain, tmp_path, of=2), reader.loaded()) == (DONE, set(BLOCKS))


DAMAGES = {
    "a value": lambda data, _: data[: len(data) * 4 // 5] + bytes(8) + data[len(data) * 4 // 5 + 8 :],
    "the magic": lambda data, _: b"x" + data[1:],
    "an end": lambda data, _: data[:15] + b"\x7f" + data[16:],
    "cut off": lambda data, _: data[: len(data) * 4 // 5],
    "tiny": lambda data, _: data[:7],
    "another block": lambda _, other: other,
}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("gpu", [False, True])
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("shards", [1, 2, 4])
def test_a_damaged_object_reaches_no_block_and_is_removed(tmp_path, shards, source, gpu, damage):
    stored, _ = saved("plain", shards)
    key = f"kvl6@n.e@r{shards - 1}of{shards}@g0@00"
    stored[key] = DAMAGES[damage](stored[key], stored[key[:-1] + "3"])
    reader = PackingRank(gpu=gpu)
    ((result, bad),) = reader.load(source, stored, stored, tmp_path, of=0 if shards == 2 else shards)
    assert (result is Result.DONE, bad, reader.loaded()) == (False, (7,), set(BLOCKS) - {0})
    assert key not in reader.backend.objects
    assert source != "disk" or not any(reader.tier.tier.has_each([key]))


@pytest.mark.parametrize("size", [0, 1, None], ids=["empty", "one byte", "a wrong end"])
def test_what_an_earlier_load_left_in_a_row_does_not_hide_a_damaged_object(tmp_path, size):
    (stored, _), earlier, reader, key = saved("plain", 1), PackingRank(), PackingRank(), "kvl6@n.e@r0of1@g0@00"
    assert earlier.load("store", stored, stored, tmp_path, of=1) == DONE
    before(reader.staging, "take", lambda: reader.staging.buffer.copy_(earlier.staging.buffer))  # for each batch
    stored[key] = DAMAGES["an end"](stored[key], None)[:size]
    assert reader.load("store", stored, stored, tmp_path, of=1) == [(Result.FAILED, (7,))]
    assert key not in reader.backend.objects
    assert len(reader.faults.counts()) == (2 if size == 0 else 1)  # no get should answer 0


@pytest.mark.parametrize(("block", "reads"), [(4, 1), (5, 2)], ids=["plain", "packed"])
def test_heads_are_not_collected_if_one_read_of_their_object_fails(block, reads):
    """As when the store gives the shared memory of an encrypted object to another object."""
    reader, data = PackingRank(), saved("plain", 1)[0][f"kvl6@n.e@r0of1@g0@{block:02x}"]
    job, memory = reader.start(Kind.LOAD, (block,), forms=(Form(PACKED, 1),)), ctypes.create_string_buffer(data)
    (group,), row = reader.context.objects.object_groups(job), reader.staging.take(1, 0.0).addresses[0]
    whole = Fetched(collections.defaultdict(lambda: (ctypes.addressof(memory), len(data))))

    def is_collected(failing_read):
        numbers = itertools.count()
        stored = SimpleNamespace(
            size_of=whole.size_of,
            read_ranges=lambda *asked: whole.read_ranges(*asked) * (next(numbers) != failing_read),
        )
        return collect_heads(reader.context.objects, job, group, 0, stored, row)

    assert [*map(is_collected, range(reads + 1))] == [False] * reads + [True]


def test_a_get_that_may_still_write_outweighs_a_miss_of_the_same_block(tmp_path):
    reader = PackingRank()
    codes = itertools.cycle([int(Code.OBJECT_NOT_FOUND), int(Code.TRANSFER_FAIL)])
    reader.backend.get = lambda keys, *_, **__: [next(codes) for _ in keys]
    ((result, _),) = reader.load("store", {}, {}, tmp_path, of=4)
    assert (result, sorted(reader.faults.counts())) == (
        Result.INDETERMINATE,
        ["get OBJECT_NOT_FOUND", "get TRANSFER_FAIL"],
    )


def test_a_buffer_whose_get_may_still_write_is_not_used_again(tmp_path):
    reader = PackingRank()
    reader.store.answers["get", BLOCKS[0]] = int(Code.TRANSFER_FAIL)
    reader.load("store", *saved("plain", 1), tmp_path, of=1)
    assert (len(reader.calls()), reader.loaded()) == (1, {2, 7})
    assert reader.context.store.buffers.quarantined_bytes() > 0
    assert reader.staging.quarantined() > 0


@pytest.mark.parametrize("source", ["store", "disk"])
def test_a_rank_that_cannot_unpack_says_so_and_removes_nothing(tmp_path, caplog, source):
    stored, plain = saved("plain")
    reader = PackingRank()
    reader.context.objects.one_pass.clear()
    assert reader.load(source, stored, plain, tmp_path) != DONE
    assert "set compression to 'off'" in caplog.text
    assert reader.backend.objects == stored if source == "store" else all(reader.tier.tier.has_each(list(plain)))


def test_a_rank_with_a_tier_saves_the_sums_that_its_files_need():
    resting = SimpleNamespace(before_save=lambda _: None, takes_objects=lambda: False)
    assert PackingRank("store_secret").save([resting]) == PackingRank().save()


def test_a_copy_from_encrypted_memory_to_a_file_stays_packed_and_gets_its_sums(tmp_path):
    rank, with_sums = PackingRank("store_secret"), PackingRank().save()
    assert not any(data == with_sums[key] for key, data in rank.save().items())
    tier, job = opened(tmp_path, rank.context), rank.start(Kind.LOAD, BLOCKS[:4], job_id=2)
    (group,) = rank.context.objects.object_groups(job)
    copy_down(rank.context, tier, job, group, rank.staging.take(4, 0.0))
    for key in rank.context.objects.object_keys(job):
        assert Path(tier.tier.path(key)).read_bytes() == with_sums[key]


@pytest.mark.parametrize("protection", PROTECTIONS)
def test_the_first_objects_of_this_format_still_hit(monkeypatch, tmp_path, protection):
    stored, kv = sample("packed-35559511"), np.zeros((1, 8, 4, 18, 128), "<u2")
    kv[0, 5, 2:] = np.frombuffer(b64decode(stored["kv"]), "<u2").reshape(2, 18, 128)
    monkeypatch.setitem(globals(), "KV", kv)
    monkeypatch.setitem(globals(), "BLOCKS", (5,))
    objects = {name: b64decode(data) for name, data in stored["objects"][protection].items()}
    assert sum(map(len, objects.values())) < 0.8 * kv[0, 5, 2:].nbytes
    reader = PackingRank(protection)
    assert reader.load("store", objects, {}, tmp_path) == DONE
    assert reader.cache.equal(reader.kv)


def test_the_check_of_a_conversion_needs_no_model():
    for key, data in saved("plain")[1].items():
        row = np.frombuffer(data, np.uint8).copy()
        assert IntactCheck()(key, row)
        row[100] ^= 1
        assert not IntactCheck()(key, row)
