"""Saves and loads with a secret, step by step: plain KV never reaches a staging row, and only authentic KV reaches a block."""

from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

from kvledger.errors import ProtocolError
from kvledger.keys import ENCRYPTED
from kvledger.local_store.shared_memory import Located
from kvledger.observe import metrics
from kvledger.protocol import Kind, Result
from kvledger.secret import Secret
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.memory import private_rows
from kvledger.worker.memory.encryption import ENCRYPTION_BYTES, decrypt
from kvledger.worker.transfer.codec import Encryptors, decode
from kvledger.worker.transfer.keeper.prefetcher import Prefetcher
from kvledger.worker.transfer.load.loads import StagedLoad, TierLoad
from kvledger.worker.transfer.save import staged as staged_save
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.send_queue import SendQueue
from tests.support.secret_files import FIRST
from tests.support.watched import for_rank
from tests.unit.worker.ranks import PASSED, before
from tests.unit.worker.two_layers import KV, TwoLayerRank

SECRET = Secret(FIRST)
BLOCKS = (5, 2, 7, 4, 1, 6, 3, 0)
"""Two slots. The even blocks compress."""
KV_BYTES, OBJECT_BYTES, ROW_BYTES = 512, 544, 640
DONE = [(Result.DONE, ())]


class EncryptedRank(TwoLayerRank):
    """The rank also stands in for its `SharedMemory`, which has the objects in `memory`."""

    def __init__(self, way: str = "loop", encryptors: Encryptors | None = None) -> None:
        super().__init__(way, row_bytes=ROW_BYTES, format=ENCRYPTED, secrets=(SECRET,))
        keys = self.context.objects.key_space
        self.context.store.calls.meter.on = True
        self.keys = {block: keys.object_key(shard=1, name=bytes([block]), epoch="e") for block in BLOCKS}
        self.queue = SendQueue(self.clock)
        encryptors = encryptors or Encryptors(1, compress=False)
        self.saver = StagedSave(self.context, self.staging, self.queue, refused_retry_s=1.0, encryptors=encryptors)
        self.memory: dict[str, Any] = {}
        self.say_once = lambda _: None

    def save(self) -> None:
        """Store `BLOCKS`, and empty the cache."""
        self.saver.gather(self.start(Kind.STORE, BLOCKS), PASSED)
        self.saver.send(self.queue.drain())
        assert self.reports() == DONE
        self.cache.zero_()
        self.store.asked.clear()

    def locate(self, keys: list[str]) -> Located:
        places = {key: (data.ctypes.data, len(data)) for key, data in self.memory.items() if key in keys}
        return Located(cast("Any", None), places)

    def load(self, folder: DiskTier | None = None) -> list[Any]:
        parts = self.context, self.staging
        tier = folder and for_rank(folder, self.context)
        load = (
            TierLoad(*parts, tier, Prefetcher(self.context, tier, self.staging))
            if tier
            else StagedLoad(*parts, self.staging.batch_objects)
        )
        load.run(self.start(Kind.LOAD, BLOCKS, job_id=2), PASSED)
        return self.reports()


def plain(block: int) -> bytes:
    """The KV of the second rank, heads first."""
    return KV[:, block, 2:].swapaxes(0, 1).tobytes()


def flipped(data: bytes) -> bytes:
    return bytes([data[0] ^ 1]) + data[1:]


@pytest.fixture(params=[1, 3, 8], ids="{} private rows".format)
def _private_rows(request, monkeypatch):
    monkeypatch.setattr(private_rows, "PRIVATE_BYTES", request.param * (OBJECT_BYTES + 32))


@pytest.mark.usefixtures("_private_rows")
@pytest.mark.parametrize("way", ["loop", "PyTorch"])
def test_a_save_encrypts_each_block_for_its_key_and_stages_no_plain_kv(way):
    rank = EncryptedRank(way)
    rank.save()
    staged = rank.staging.buffer.numpy().tobytes()
    for block, key in rank.keys.items():
        encrypted, opened = np.frombuffer(rank.backend.objects[key], np.uint8), np.zeros(OBJECT_BYTES, np.uint8)
        assert decrypt(SECRET, key, encrypted, opened) == OBJECT_BYTES
        assert opened[:KV_BYTES].tobytes() == plain(block)
        assert plain(block)[:32] not in staged


@pytest.mark.usefixtures("_private_rows")
def test_each_compressed_object_is_sent_with_its_own_size():
    rank = EncryptedRank(encryptors=Encryptors(1, compress=True))
    rank.save()
    short = {
        block for block, key in rank.keys.items() if len(rank.backend.objects[key]) < OBJECT_BYTES + ENCRYPTION_BYTES
    }
    assert short == {0, 2, 4, 6}


@pytest.mark.parametrize(("piece_bytes", "sizes"), [(2 * KV_BYTES, [2] * 4), (1, [1] * 8)])
def test_a_slot_of_encrypted_objects_has_its_own_limit(monkeypatch, piece_bytes, sizes):
    monkeypatch.setattr(staged_save, "ENCRYPTED_PIECE_BYTES", piece_bytes)
    rank = EncryptedRank()
    rank.saver.gather(rank.start(Kind.STORE, BLOCKS), PASSED)
    assert [len(batch.keys) for batch in rank.queue.waiting()] == sizes


@pytest.mark.usefixtures("_private_rows")
@pytest.mark.parametrize("compress", [False, True])
@pytest.mark.parametrize("way", ["loop", "loop as beside a GPU", "PyTorch"])
@pytest.mark.parametrize("source", ["get", "folder"])
def test_only_authentic_objects_are_loaded_and_the_others_are_removed(tmp_path, source, way, compress):
    rank = EncryptedRank(way, Encryptors(1, compress=compress))
    rank.save()
    objects, keys = rank.backend.objects, rank.keys
    objects[keys[1]] = objects[keys[7]]
    objects[keys[0]] = flipped(objects[keys[0]])
    folder = DiskTier(tmp_path, 1 << 30) if source == "folder" else None
    if folder is not None:
        folder.open()
        for key, data in objects.items():
            folder.write(key, memoryview(data), len(data))
    assert (rank.load(folder), rank.loaded()) == ([(Result.FAILED, (4, 7))], {2, 3, 4, 5, 6, 7})
    is_stored = objects.__contains__ if folder is None else folder.has
    assert {block for block, key in keys.items() if is_stored(key)} == rank.loaded()


@pytest.mark.usefixtures("_private_rows")
@pytest.mark.parametrize("way", ["loop", "PyTorch"])
def test_a_get_brings_what_is_not_authentic_in_shared_memory(way):
    rank = EncryptedRank(way, Encryptors(1, compress=True))
    rank.save()
    shared = {block: rank.backend.objects[key] for block, key in rank.keys.items() if block != 5}
    shared[7], shared[6] = flipped(shared[7]), shared[6][:ENCRYPTION_BYTES]
    rank.memory = {rank.keys[block]: np.frombuffer(data, np.uint8) for block, data in shared.items()}
    rank.context.store.calls.shared = cast("Any", rank)
    assert (rank.load(), rank.loaded()) == (DONE, set(BLOCKS))
    assert sum(len(asked) for _, asked in rank.calls()) == 3
    counted = rank.context.store.calls.meter.take({})[metrics.SHARED_BYTES.series("1", "get")]
    assert counted == sum(len(shared[block]) for block in (2, 4, 1, 3, 0))


def test_the_blocks_of_a_slot_are_copied_together():
    rank = EncryptedRank("PyTorch")
    out_of_blocks, into_blocks = (before(rank.layout, copy, lambda: None) for copy in ("gather", "scatter"))
    rank.save()
    assert (rank.load(), len(out_of_blocks), len(into_blocks)) == (DONE, 2, 2)


def test_an_encrypted_object_is_never_decoded_like_a_plain_object():
    rank = EncryptedRank()
    (group,) = rank.context.objects.object_groups(rank.start(Kind.LOAD, BLOCKS))
    with pytest.raises(ProtocolError, match=r"^an encrypted object .* used \(action DmaAnything\)$"):
        decode(cast("Any", SimpleNamespace(group=group)), {})
