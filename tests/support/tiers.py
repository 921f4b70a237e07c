"""A rank with a real folder and a store in a dict, and `kvledger clear` for both tiers. A block's name is its number."""

import contextlib
import functools
import itertools
import mmap
import random
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import typer

from harness.ranks import BareRank
from kvledger.cli import clearing
from kvledger.errors import ConfigError, StoreError
from kvledger.keys import KeySpace
from kvledger.mooncake.join import join_for_engine, store_health
from kvledger.mooncake.selftest import self_test
from kvledger.protocol import Discard, Job, Kind, Prefetches, StepPlan, Use
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage
from kvledger.tiers.kinds import disk_tier
from kvledger.worker.memory.checksum import make_checksum
from tests.support.watched import file_of

KEYS = KeySpace(namespace="n")
KV_BYTES, CACHE_BLOCKS, ROWS = 256, 64, 16
"""Saves have so many staging rows. The writer of files may borrow five rows, and a copy between the tiers takes two."""
SETTINGS = replace(
    load_settings({"staging_bytes": 2 * ROWS * mmap.PAGESIZE, "max_batch_bytes": 2 * KV_BYTES}, {}),
    master_server_address="simulated:1",
    disk_size=1 << 30,
)


@functools.cache
def key(name) -> str:
    return KEYS.object_key(shard=0, name=bytes([name]), epoch="")


def kv(name, *, stale=False) -> bytes:
    """Stale KV is wrong although its object has a right checksum. An operator clears such KV."""
    return random.Random(2 * name + stale).randbytes(KV_BYTES)


@functools.cache
def stored(name, *, stale=False) -> bytes:
    checksum = make_checksum(KEYS, 0, "on")
    row = np.frombuffer(kv(name, stale=stale) + bytes(checksum.trailer_bytes), np.uint8).copy()
    (block_key,) = KEYS.form._replace(of=1).keys(KEYS, [bytes([name])], shard=0, epoch="")
    checksum.sign(row, block_key)
    return row.tobytes()


def damaged(name, tier) -> bytes:
    """The object shows in which tier it was damaged."""
    return tier.encode() + stored(name)[len(tier) :]


class Tiers:
    """What engines share. `client` reaches the `objects`, and `answers` says whether their master is there."""

    def __init__(self, root: Path, objects, client, exits: contextlib.ExitStack, answers=lambda: True):
        self.objects, self.client, self._answers = objects, client, answers
        self.settings = replace(SETTINGS, disk_dir=str(root))
        self.folder = disk_tier(Storage.at_master(self.settings))
        stand_ins = {
            "mooncake.native.MooncakeClient.connect": lambda *_, **__: client,
            "mooncake.join.master_answers": lambda *_: answers(),
            "mooncake.join.check_master": self._check_master,
            "cli.masters.list_keys": self._list_keys,
            "cli.clearing.list_keys": self._list_keys,
            "cli.masters.tenants_if_told": lambda _: None,
            "cli.leftovers.capacities": lambda _: {},
            # On a busy host the folder would seem distant, and would get further threads.
            "tiers.disk.distance.Distance.in_flight": lambda *_: 1,
            # A search of all 256 subfolders would take most of a test's time.
            "tiers.disk.layout.SUBFOLDERS": 2,
            "tiers.disk.tier.SUBFOLDERS": 2,
            "worker.memory.staging.memory_available": lambda: 1 << 30,
        }
        for name, stand_in in stand_ins.items():
            exits.enter_context(mock.patch(f"kvledger.{name}", stand_in))
        self.folder.open()

    def _check_master(self, *_):
        if not self._answers():
            raise StoreError("setup", None, "the simulated master is away")

    def _list_keys(self, *_, **__):
        self._check_master()
        return list(self.objects)

    def place(self, tier, name, data=None):
        """The tier "memory" or "folder" has this object from now on. By default, the object is right."""
        data = data or stored(name)
        if tier == "memory":
            self.objects[key(name)] = data
            return
        path = Path(self.folder.path(key(name)))
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(data)

    def held(self, tier) -> dict[int, bytes]:
        """The tier's objects by their names."""
        found = self.objects.copy()
        if tier == "folder":
            found = {entry.key: file_of(self.folder, entry.key) for entry in self.folder.entries()}
        return {int(text[-2:], 16): data for text, data in found.items() if "@g0@" in text}

    def clear(self, *more_folders, force=True) -> bool:
        """Whether the command ends with success."""
        choices = clearing.Choices(
            force=force,
            yes=True,
            timeout_s=0.0,
            master_http="simulated:1",
            old_master_http=None,
            directories={"--disk-dir": [str(folder) for folder in more_folders]},
        )
        try:
            clearing.clear(KEYS.namespace, self.settings, choices)
        except (typer.Exit, typer.BadParameter, ConfigError, StoreError):
            return False
        return True


class TieredRank(BareRank):
    """Joins its store as a rank of an engine does, so its `client` watches the master. Each job gets new KV blocks."""

    def __init__(self, settings, store, clock):
        storage, health = Storage.at_master(settings), store_health(settings, "rank 0", clock)
        client = join_for_engine(
            lambda *_, **__: store,
            storage.client(),
            segment_bytes=0,
            buffer_bytes=0,
            name="rank0",
            late_test=lambda joined: self_test(joined, KEYS),
            health=health,
            has_tiers=True,
        )
        cache = torch.zeros((CACHE_BLOCKS, 2, KV_BYTES // 2), dtype=torch.uint8)
        self.blocks = cache.numpy().reshape(CACHE_BLOCKS, KV_BYTES)
        self._job_ids, self._block_ids = itertools.count(1), itertools.count(1)
        super().__init__(
            storage,
            KEYS,
            client,
            {"layer": cache},
            CACHE_BLOCKS,
            clock=clock,
            health=health,
            tiers=[disk_tier(storage)],
        )

    def _job(self, kind, names, **fields) -> Job:
        block_ids = tuple(next(self._block_ids) for _ in names)
        return Job(next(self._job_ids), kind, 1, block_ids, _hashes(names), **fields)

    def save(self, *names) -> Job:
        job = self._job(Kind.STORE, names)
        for block, name in zip(job.block_ids, names, strict=True):
            self.blocks[block] = np.frombuffer(kv(name), np.uint8)
        self.submit(job)
        return job

    def load(self, tier, *names, copies_up=False) -> Job:
        """The lookup has found the blocks in this tier."""
        from_disk = tuple(range(len(names))) if tier == "folder" else ()
        job = self._job(Kind.LOAD, names, from_disk=from_disk, copy_up=frozenset(from_disk if copies_up else ()))
        self.submit(job)
        return job

    def use(self, *names):
        """A request has used the blocks. The keeper copies each object to the tier that lacks it."""
        use = Use("", _hashes(names), from_disk=_hashes(names))
        self.side.bind(StepPlan(namespace=KEYS.agreement, uses=(use,)))

    def prefetch(self, *hits):
        """From now on, only these hits wait in vLLM's queue. Each is a sequence of names."""
        new = {next(self._job_ids): Use("", _hashes(names), from_disk=_hashes(names)) for names in hits}
        self.side.bind(StepPlan(namespace=KEYS.agreement, prefetches=Prefetches(tuple(new), tuple(new.items()))))

    def discard(self, *names):
        self.side.bind(StepPlan(namespace=KEYS.agreement, discard=(Discard(_hashes(names)),)))


def _hashes(names) -> tuple[bytes, ...]:
    return tuple(bytes([name]) for name in names)
