"""Saves and loads with a secret: no plain KV reaches memory that the store knows, and only authentic KV reaches a block."""

import ctypes
from typing import Any, cast

import numpy as np
import pytest

from kvledger import cipher
from kvledger.cipher import ENCRYPTION_BYTES
from kvledger.keys import CHECKED, COMPRESSED, ENCRYPTED, OLD_SECRET, Form
from kvledger.local_store.encrypted_memory import EncryptedLocated
from kvledger.observe import metrics
from kvledger.protocol import Kind, Result
from kvledger.secret import Secret
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.memory.copy_loop import CopyLoop
from kvledger.worker.transfer.keeper.prefetcher import Prefetcher
from kvledger.worker.transfer.load.loads import StagedLoad, TierLoad
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.send_queue import SendQueue
from tests.support.ciphers import decrypted_bytes, encrypted_bytes, name_of
from tests.support.secret_files import FIRST, SECOND
from tests.support.watched import for_rank
from tests.unit.worker.ranks import PASSED
from tests.unit.worker.two_layers import KV, TwoLayerRank, stored

SECRET, OTHER = Secret(FIRST), Secret(SECOND)
BLOCKS = (5, 2, 7, 4, 1, 6, 3, 0)
"""Two slots. The even blocks compress."""
KV_BYTES, OBJECT_BYTES, ROW_BYTES = 512, 544, 640
DONE = [(Result.DONE, ())]
WAYS = ["loop", "loop as beside a GPU", "PyTorch"]


class EncryptedRank(TwoLayerRank):
    """By default only the store's memory is encrypted. After `share`, the rank also stands in for its shared memory."""

    def __init__(self, way="loop", *, compress=False, key_format=None, secrets=(SECRET,), by_layer=False) -> None:
        own = {"secrets" if key_format == ENCRYPTED else "store_secrets": secrets}
        key_format = key_format or (COMPRESSED if compress else CHECKED)
        super().__init__(way, by_layer=by_layer, row_bytes=ROW_BYTES, format=key_format, **own)
        keys = self.context.objects.key_space
        self.context.store.calls.meter.on = True
        self.keys = {block: keys.object_key(shard=1, name=bytes([block]), epoch="e") for block in BLOCKS}
        self.names = {block: name_of(secrets[0], key) for block, key in self.keys.items()}
        self.queue = SendQueue(self.clock)
        self.saver = StagedSave(self.context, self.staging, self.queue, refused_retry_s=1.0)
        self.memory: dict[str, Any] = {}
        self.say_once = lambda _: None

    def _add_staging(self, slot_rows: int, size: int) -> None:
        super()._add_staging(slot_rows, size)
        self.backend.registered.clear()  # a real rank registers its rows with the client that encrypts

    def save(self) -> None:
        """Store `BLOCKS`, and empty the cache."""
        self.saver.gather(self.start(Kind.STORE, BLOCKS), PASSED)
        self.saver.send(self.queue.drain())
        assert self.reports() == DONE
        self.cache.zero_()
        self.store.asked.clear()

    def share(self, objects: dict) -> None:
        """These objects, by their blocks or their names, lie in shared memory."""
        self.memory = {self.names.get(name, name): np.frombuffer(data, np.uint8) for name, data in objects.items()}
        self.context.store.calls.shared = cast("Any", self)

    def locate(self, keys: list[str]) -> EncryptedLocated:
        own = self.context.store.calls.client.cipher
        names = dict(zip(keys, own.names(keys), strict=True))
        found = {key: self.memory[name] for key, name in names.items() if name in self.memory}
        places = {key: (data.ctypes.data, len(data)) for key, data in found.items()}
        return EncryptedLocated(cast("Any", None), places, names, own)

    def load(self, disk: DiskTier | None = None, **fields: Any) -> list[Any]:
        parts = self.context, self.staging
        tier = disk and for_rank(disk, self.context)
        load = (
            TierLoad(*parts, tier, Prefetcher(self.context, tier, self.staging))
            if tier
            else StagedLoad(*parts, self.staging.batch_objects)
        )
        load.run(self.start(Kind.LOAD, BLOCKS, job_id=2, **fields), PASSED)
        return self.reports()

    def hold(self, objects: dict[str, bytes], secret: Secret = SECRET) -> None:
        """Another engine has saved these plain objects, and this rank's cache is empty."""
        self.backend.objects |= {
            name_of(secret, key): encrypted_bytes(secret, key, data) for key, data in objects.items()
        }
        self.cache.zero_()


def plain(block: int) -> bytes:
    """The KV of the second rank, heads first."""
    return KV[:, block, 2:].swapaxes(0, 1).tobytes()


def flipped(data: bytes) -> bytes:
    return bytes([data[0] ^ 1]) + data[1:]


def all_stored(form: Form, **options: Any) -> dict[str, bytes]:
    return {key: data for block in BLOCKS for key, data in stored(block, form, **options).items()}


@pytest.mark.parametrize("key_format", [CHECKED, ENCRYPTED])
@pytest.mark.parametrize("way", WAYS)
def test_a_save_encrypts_each_block_for_its_name_and_registers_no_plain_kv(way, key_format):
    rank = EncryptedRank(way, key_format=key_format)
    rank.save()
    registered = b"".join(ctypes.string_at(*one) for one in rank.backend.registered.items())
    assert rank.backend.objects.keys() == set(rank.names.values())
    for block, name in rank.names.items():
        assert decrypted_bytes(SECRET, name, rank.backend.objects[name])[:KV_BYTES] == plain(block)
        assert rank.backend.objects[name] in registered
        assert plain(block)[:32] not in registered + rank.backend.objects[name]


@pytest.mark.parametrize("compress", [False, True])
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("source", "key_format"), [("get", None), ("get", ENCRYPTED), ("disk", ENCRYPTED)])
def test_only_authentic_objects_are_loaded_and_the_others_are_removed(tmp_path, source, key_format, way, compress):
    rank = EncryptedRank(way, compress=compress, key_format=key_format)
    rank.save()
    objects, names = rank.backend.objects, rank.names
    objects[names[1]] = objects[names[7]]
    objects[names[0]] = flipped(objects[names[0]])
    disk = DiskTier(tmp_path, 1 << 30) if source == "disk" else None
    if disk is not None:
        disk.open()
        for name, data in objects.items():
            disk.write(name, memoryview(data), len(data))
    assert (rank.load(disk), rank.loaded()) == ([(Result.FAILED, (4, 7))], {2, 3, 4, 5, 6, 7})
    is_stored = objects.__contains__ if disk is None else disk.has
    assert {block for block, name in names.items() if is_stored(name)} == rank.loaded()


def test_a_plain_object_is_loaded_neither_under_its_key_nor_under_its_name():
    rank = EncryptedRank()
    rank.cache.zero_()
    for key, data in all_stored(Form()).items():
        rank.backend.objects |= {key: data, name_of(SECRET, key): data}
    assert rank.load()[0][0] is Result.FAILED
    assert rank.loaded() == set()


@pytest.mark.parametrize("way", WAYS)
def test_a_get_brings_what_is_not_authentic_in_shared_memory(way):
    rank = EncryptedRank(way, compress=True)
    rank.save()
    shared = {block: rank.backend.objects[name] for block, name in rank.names.items() if block != 5}
    shared[7], shared[6] = flipped(shared[7]), shared[6][:ENCRYPTION_BYTES]
    rank.share(shared)
    assert (rank.load(), rank.loaded()) == (DONE, set(BLOCKS))
    assert sum(len(asked) for _, asked in rank.calls()) == 3
    counted = rank.context.store.calls.meter.take({})[metrics.SHARED_BYTES.series("1", "get")]
    assert counted == sum(len(shared[block]) - ENCRYPTION_BYTES for block in (2, 4, 1, 3, 0))


@pytest.mark.parametrize("piece_bytes", [100, 256, 1 << 19])
@pytest.mark.parametrize("by_layer", [False, True])
@pytest.mark.parametrize("source", ["get", "shared"])
@pytest.mark.parametrize("shards", [1, 4])
def test_a_rank_loads_its_heads_from_the_objects_of_another_size(monkeypatch, shards, source, by_layer, piece_bytes):
    monkeypatch.setattr(cipher, "PIECE_BYTES", piece_bytes)
    rank, form = EncryptedRank(by_layer=by_layer), Form(of=shards)
    rank.hold(all_stored(form, by_layer=by_layer))
    if source == "shared":
        rank.share(rank.backend.objects)
    assert (rank.load(forms=(form,) * len(BLOCKS)), rank.loaded()) == (DONE, set(BLOCKS))
    assert bool(rank.calls()) == (source == "get")


@pytest.mark.parametrize("source", ["get", "shared"])
def test_changed_heads_of_another_size_are_refused_and_removed(source):
    rank, form = EncryptedRank(), Form(of=4)
    rank.hold(all_stored(form))
    name = name_of(SECRET, [*stored(0, form)][-1])
    rank.backend.objects[name] = flipped(rank.backend.objects[name])
    if source == "shared":
        rank.share(rank.backend.objects)
    assert rank.load(forms=(form,) * len(BLOCKS)) == [(Result.FAILED, (7,))]
    assert (rank.loaded(), name in rank.backend.objects) == (set(BLOCKS) - {0}, False)


@pytest.mark.parametrize("of", [0, 1])
def test_a_rank_with_a_new_secret_loads_the_objects_of_the_old_one(of):
    rank = EncryptedRank(secrets=(OTHER, SECRET))
    rank.hold(all_stored(Form(of=of)))
    old = Form(CHECKED + OLD_SECRET, of)
    assert old in rank.context.objects.key_space.forms(2)
    assert (rank.load(forms=(old,) * len(BLOCKS)), rank.loaded()) == (DONE, set(BLOCKS))


@pytest.mark.parametrize("way", WAYS[:2])
def test_no_sum_is_taken_of_bytes_that_only_travel_encrypted(monkeypatch, way):
    rank, copy, sums = EncryptedRank(way), CopyLoop.copy, []
    monkeypatch.setattr(CopyLoop, "sum", None)
    monkeypatch.setattr(CopyLoop, "copy", lambda *given, **options: sums.append(options) or copy(*given, **options))
    rank.save()
    assert (rank.load(), rank.loaded()) == (DONE, set(BLOCKS))
    assert not any(options["sums"] for options in sums)


@pytest.mark.parametrize("way", WAYS)
def test_a_plain_file_still_needs_its_sum(tmp_path, way):
    rank, disk = EncryptedRank(way), DiskTier(tmp_path, 1 << 30)
    rank.cache.zero_()
    disk.open()
    for key, data in (all_stored(Form()) | stored(0, flipped=True)).items():
        disk.write(key, memoryview(data), len(data))
    assert (rank.load(disk), rank.loaded()) == ([(Result.FAILED, (7,))], set(BLOCKS) - {0})
