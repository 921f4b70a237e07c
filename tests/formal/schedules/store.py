"""The store of a seeded schedule: it evicts, refuses, hangs, times out and moves bytes late.

The daemon's `MemoryServer` and its socket are real. Each block has its own key, and `block_of` gives the key's block.
"""

import contextlib
import ctypes
import functools
from dataclasses import dataclass

import numpy as np
import torch

from harness.memory_store import read_memory, write_memory
from kvledger.cipher import Cipher
from kvledger.keys import CHECKED, COMPRESSED, ENCRYPTED, KeySpace
from kvledger.local_store import daemon_socket, memory_files
from kvledger.local_store.memory_server import MemoryServer
from kvledger.local_store.owners import Owner
from kvledger.mooncake.client import NOWHERE, Location
from kvledger.mooncake.codes import Code
from kvledger.secret import Secret
from kvledger.worker.memory.checksum import make_checksum
from tests.formal.schedules.turns import Socket
from tests.support.zstd import compress

BLOCKS, KV_BYTES, ROW_BYTES = 48, 256, 256 + 16
PLACE_BYTES = 2 * ROW_BYTES
QUARANTINE_S, PUT_TIMEOUT_S, HANG_S = 0.8, 0.6, 2.0
WRONG_OBJECT_ODDS = 0.08
"""At least, also in a run with few other faults."""
OWNERS = ("near", "far")
"""The first owner shares its memory."""
INFO = daemon_socket.DaemonInfo(
    pid=1, master_pid=1, master_address="", metrics_port=0, segment_bytes=1, log="", users=[], stays_s=0.0,
    shares_memory=True, endpoints=OWNERS[:1],
)  # fmt: skip
SECRETS = Secret(b"new" * 11), Secret(b"old" * 11)
ENCRYPTED_KEYS = {
    CHECKED: KeySpace(namespace="n", format=CHECKED, store_secrets=SECRETS),
    COMPRESSED: KeySpace(namespace="n", format=COMPRESSED, store_secrets=SECRETS),
    ENCRYPTED: KeySpace(namespace="n", format=ENCRYPTED, secrets=SECRETS),
}
"""By format. The first two are those of the default, and the last is that of `secret_file`."""


class Death(BaseException):
    """Kills a rank's thread in a store call."""


@functools.cache
def kv(block) -> bytes:
    data = np.random.default_rng(block).integers(1, 200, KV_BYTES, dtype=np.uint8)
    data[1::2] = block  # so that it compresses
    return data.tobytes()


@functools.cache
def right_object(block, number, *, direct) -> bytes:
    """A direct transfer writes only the tag of the key."""
    keys = KeySpace(namespace="n", format=number)
    checksum = make_checksum(keys, 0, "on")
    row = torch.tensor([[*kv(block), *bytes(checksum.trailer_bytes)]], dtype=torch.uint8)
    name = keys.form._replace(of=1).keys(keys, [bytes([block])], shard=0, epoch="")
    checksum.write(row[:, KV_BYTES:] if direct else row, name)
    data = row[0].numpy()
    return data[: compress(data) if number == COMPRESSED else len(data)].tobytes()


@functools.cache
def key_and_name(block, number, form) -> tuple[str, str]:
    """The key of an encrypted object, and its name in the store's memory."""
    keys = form.keys(ENCRYPTED_KEYS[number], [bytes([block])], shard=0, epoch="")
    return keys[0], Cipher(ENCRYPTED_KEYS[number]).names(keys)[0]


HIDDEN_BLOCKS = {
    text: block
    for number, keys in ENCRYPTED_KEYS.items()
    for form in keys.forms(1)
    for block in range(1, BLOCKS + 1)
    for text in key_and_name(block, number, form)
}


def block_of(key) -> int:
    return HIDDEN_BLOCKS.get(key) or int(key[-2:], 16)


@dataclass(eq=False)
class Transfer:
    """One object of a call. `kind` is "get", "put", "daemon" or "file".

    The bytes move at `address` in the rank's memory. That is the staging `row`, or else a buffer for its ciphertext.
    """

    kind: str
    block: int
    address: int
    row: int
    thread: int
    late: bool = False
    arrived: bool = False


class Store:
    """A rank's store client. `odds` is the chance of each fault.

    It is no `FaultyStore`, because its faults happen inside a call and after it, on the schedule's virtual clock.
    """

    def __init__(self, run, number, odds):
        self.run, self.turns, self.rng, self.odds = run, run.turns, run.turns.rng, odds
        self.format, self.compresses = number, number == COMPRESSED
        self.file = memory_files.create("store", (BLOCKS + 1) * PLACE_BYTES)
        self.memory = memory_files.Mapping(self.file, writable=True)
        self.objects: dict[int, bytes] = {}
        self.places = list(range(BLOCKS + 1))
        self.damaged: set[int] = set()
        self.registered: list[tuple[int, int]] = []
        """The address and size of each part of the rank's memory that others can reach."""
        self.moving: list[Transfer] = []
        self.hung_until = 0.0

    def right(self, block) -> bytes:
        """The object that another engine stores."""
        return right_object(block, self.format, direct=self.run.direct)

    def content(self, block) -> bytes:
        """What a staging row gets of that object."""
        return self.right(block)

    def is_right_put(self, block, data):
        return data == self.right(block)

    def files(self, block) -> tuple[bytes, list[bytes]]:
        """The block's right file, and wrong ones. Without a secret, the model assumes that nobody else computes a checksum."""
        right = self.right(block)
        return right, [right[:-9], bytes(len(right))]

    def transfer(self, kind, key, address) -> Transfer:
        return Transfer(kind, block_of(key), address, address, self.turns.current.number)

    def add(self, block):
        """Another engine has stored the block. Now and then its object is missing, too short or too long."""
        data = self.right(block)
        if self.rng.random() < max(self.odds, WRONG_OBJECT_ODDS):
            if self.rng.random() < 0.2:
                return
            self.damaged.add(block)
            data = self.rng.choice([data[:-9], data.ljust(PLACE_BYTES, b"\xee"), data.ljust(PLACE_BYTES, b"\xee")])
        self._hold(block, data)

    def _hold(self, block, data):
        self.objects[block] = data
        self._write(block, data)

    def _address(self, block):
        return self.memory.address + self.places[block] * PLACE_BYTES

    def _write(self, block, data):
        ctypes.memmove(self._address(block), data, len(data))

    def churn(self):
        """Objects are evicted and stored again, in the same place or in each other's. Their memory is torn meanwhile."""
        if len(self.objects) < 2:
            return
        first, second = self.rng.sample(sorted(self.objects), 2)
        if self.rng.random() < 0.3:
            self.places[first], self.places[second] = self.places[second], self.places[first]
        for block, data in self.objects.items():
            self._write(block, data if self.rng.random() < 0.7 else b"\xaa" * 64)

    # -- calls -----------------------------------------------------------------

    def _call(self, kind, keys, pointers, move):
        self.run.check_call()
        rng = self.rng
        transfers = [self.transfer(kind, key, at[0]) for key, at in zip(keys, pointers, strict=True)]
        self.begin(transfers)
        if kind == "get" and any(self._owner(one.block) == "far" for one in transfers):
            self.turns.sleep(max(0.0, self.hung_until - self.turns.now))
        codes, dies = [], rng.random() < self.odds / 2
        for index, one in enumerate(transfers):
            self.turns.sleep(rng.uniform(0, HANG_S if rng.random() < self.odds else 0.03))
            codes.append(Code.TRANSFER_FAIL if dies or rng.random() < self.odds else move(index, one))
        for index, one in enumerate(transfers):
            if codes[index] == Code.TRANSFER_FAIL:
                self.time_out(one)
                self.turns.after(
                    rng.uniform(0, 0.99 * QUARANTINE_S), functools.partial(self._move_late, move, index, one)
                )
            else:
                self.end(one)
        if dies:
            raise Death
        return codes

    def _move_late(self, move, index, transfer):
        move(index, transfer)
        self.end(transfer)

    def begin(self, transfers):
        self.moving += transfers
        self.run.recorder.call(transfers)

    def time_out(self, transfer):
        transfer.late = True
        self.run.recorder.time_out(transfer)

    def end(self, transfer):
        self.moving.remove(transfer)
        self.run.recorder.moved(transfer)

    def get(self, keys, pointers, sizes):
        def move(index, transfer):
            data = self.objects.get(transfer.block)
            if data is None or len(data) > sum(sizes[index]):
                return Code.OBJECT_NOT_FOUND if data is None else Code.INVALID_PARAMS
            transfer.arrived = data == self.right(transfer.block)
            write_memory(pointers[index], sizes[index], data)
            return len(data)

        return self._call("get", keys, pointers, move)

    def put(self, keys, pointers, sizes, *, keep):
        return self._call("put", keys, pointers, lambda index, one: self.take(one.block, pointers[index], sizes[index]))

    def take(self, block, pointers, sizes):
        """The bytes of a put move."""
        if not self.is_right_put(block, read_memory(pointers, sizes)):
            self.run.wrong(f"a put reads other bytes than those of block {block}")
        return Code.NO_AVAILABLE_HANDLE if self.rng.random() < 2 * self.odds else 0

    def exists(self, keys):
        self.run.check_call()
        self.turns.point(self.odds)
        return [0] * len(keys)

    def _owner(self, block):
        return OWNERS[block % 4 == 0]

    def locate(self, keys):
        self.run.check_call()
        found = [
            Location(self._address(b), len(self.objects[b]), self._owner(b)) if b in self.objects else NOWHERE
            for b in map(block_of, keys)
        ]
        self.turns.point(self.odds)
        return found

    def remove(self, keys):
        self.run.check_call()
        for block in map(block_of, keys):
            if block not in self.damaged:
                self.run.wrong(f"the right object of block {block} is removed")
            self.objects.pop(block, None)
        return [0] * len(keys)

    def register(self, address, size):
        self.registered.append((address, size))

    def close(self, *_):
        """Nothing to do."""

    count_faults_in = close


class Daemon:
    """Its threads do not stall, and its puts end within the quarantine: the model assumes that."""

    address = OWNERS[0]

    def __init__(self, store, exits: contextlib.ExitStack):
        self.store, self.turns, self.run, self.exits = store, store.turns, store.run, exits
        self.server, self.resizing = MemoryServer(), False
        self.callers: dict[int, Transfer] = {}
        """By block: the put that a rank's thread has sent last."""
        self.owners = [Owner(self, [store.file])]

    def connect(self):
        if self.resizing:
            return None
        theirs, ours = map(self.exits.enter_context, Socket.pair(self.turns))
        self.turns.spawn(lambda: self._greet(ours), stalls=False)
        return theirs

    def _greet(self, connection):
        with contextlib.suppress(OSError):
            connection.recv(daemon_socket.LONGEST_LINE)
            connection.sendall(daemon_socket.to_line(INFO))
            if connection.recv(len(daemon_socket.MEMORY_REQUEST)) and not self.resizing:
                self.server.serve(connection, self.owners)
                return
        connection.close()

    def put_near(self, _owners, keys, pointers, sizes, *, keep):
        store, rng = self.store, self.turns.rng
        transfers = [self.callers[block_of(key)] for key in keys]
        store.begin(transfers)
        self.turns.sleep(rng.uniform(0, PUT_TIMEOUT_S + 0.9 * QUARANTINE_S if rng.random() < 3 * store.odds else 0.1))
        codes = [int(store.take(one.block, *where)) for one, *where in zip(transfers, pointers, sizes, strict=True)]
        for one in transfers:
            store.end(one)
        return codes

    def watch(self, put, keys, pointers, *arguments, **options):
        """Stands around a rank's `SharedMemory.put`."""
        mine = [self.store.transfer("daemon", key, at) for key, at in zip(keys, pointers, strict=True)]
        self.callers |= {one.block: one for one in mine}
        try:
            return put(keys, pointers, *arguments, **options)
        finally:
            for one in mine:
                if one in self.store.moving:
                    self.store.time_out(one)

    def resize(self):
        self.resizing = True
        self.server.end_connections()
        self.run.recorder.emit("Drain")
        self.run.recorder.emit("Resize")
        if any(one.kind == "daemon" for one in self.store.moving):
            self.run.wrong("the store's memory is replaced under a put")
        self.turns.sleep(0.1)
        self.run.recorder.emit("Serve")
        self.resizing = False
