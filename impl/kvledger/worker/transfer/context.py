"""What every transfer of a rank works with: the store's client, the rank's memory, its ledger, and how calls are made."""

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import starmap
from typing import Any

import torch

from kvledger.disk.folder import Folder
from kvledger.faults import Faults
from kvledger.keys import COMPRESSED, RETIRED, Form, Heads, KeySpace, Piece, by_form, parse_key
from kvledger.local_store.shared_memory import SharedMemory
from kvledger.mooncake.answers import answer_name, count_bad_answers
from kvledger.mooncake.client import NOWHERE, Location, StoreClient
from kvledger.mooncake.codes import Code
from kvledger.mooncake.placement import Placement
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.protocol import Job, Kind
from kvledger.secret import Secret
from kvledger.worker.memory.checksum import Checksum, Crc32c
from kvledger.worker.memory.head_layouts import HeadsByLayer
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.one_pass import OnePass
from kvledger.worker.memory.private_rows import PrivateRows
from kvledger.worker.memory.sealing import SEAL_BYTES
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.load_times import LoadTimes
from kvledger.worker.transfer.locations import Locations
from kvledger.worker.transfer.locked_ledger import LockedRankLedger
from kvledger.worker.transfer.silence import Silence

RANGES_PER_CALL = 512
"""Over TCP a client that queues some 2,048 ranges for one peer is stuck (contract S-11)."""
NOT_IN_MEMORY = "a disk or an unknown owner"
"""Stands for the owner of each object for which the master names no memory."""


class GivenUpError(Exception):
    """The job was given up while it ran: it is already reported, and its blocks are no longer ours to touch."""


class NoSlotError(RuntimeError):
    """No staging memory is free; the job fails and is retried later."""

    def __init__(self, waited_s: float) -> None:
        super().__init__(
            f"no staging memory came free within {waited_s:g} s: it is all in transfers that do not end, or in quarantine "
            "after them; is the store alive? (else raise staging_bytes)"
        )


class StoreCallError(RuntimeError):
    """A call of the store's client raised. It is counted already."""


@dataclass(slots=True)
class ObjectGroup:
    """The objects of a job that have the same cache group and form."""

    positions: Sequence[int]
    layout: CacheLayout
    checksum: Checksum
    form: Form = field(default_factory=Form)
    one_pass: OnePass | None = None
    """None: the objects are copied by PyTorch, and summed by the xxhash library."""
    secret: Secret | None = None
    """None: the objects are not sealed."""

    def __post_init__(self) -> None:
        if isinstance(self.checksum, Crc32c):
            self.one_pass = None
        if isinstance(self.layout, HeadsByLayer):
            self.checksum = self.checksum.of_scattered_heads(self.layout.heads_of)

    @property
    def object_bytes(self) -> int:
        """The size of one object, before it is compressed or sealed."""
        return self.layout.object_bytes + self.checksum.trailer_bytes

    @property
    def is_compressed(self) -> bool:
        return self.form.format == COMPRESSED

    @property
    def stored_sizes(self) -> range:
        """The sizes that an object can have in the store."""
        if self.secret is not None:  # the content may be compressed
            return range(1 + SEAL_BYTES, self.object_bytes + SEAL_BYTES + 1)
        return range(1 if self.is_compressed else self.object_bytes, self.object_bytes + 1)

    @property
    def most_stored_bytes(self) -> int:
        return self.stored_sizes[-1]

    def segments(self, block_ids: Sequence[int], trailers: Slot) -> tuple[list[list[int]], list[list[int]]]:
        """Direct transfers: the addresses and sizes of each block's object."""
        pointers, sizes = self.layout.segments(block_ids)
        if not self.checksum.trailer_bytes:
            return pointers, sizes
        for row, starts in enumerate(pointers):
            starts.extend(trailers.pointer(row))
        return pointers, [[*sizes[0], self.checksum.trailer_bytes]] * len(sizes)


@dataclass(frozen=True, slots=True, kw_only=True)
class RankContext:
    """All threads of a rank use this at once, so everything here is thread-safe or never changes."""

    ledger: LockedRankLedger
    client: StoreClient
    layouts: Mapping[int, CacheLayout]
    """The layout of each cache group that has layers on this rank."""
    checksum: Checksum
    old_checksum: Checksum
    """The checksum for objects of format 1."""
    key_space: KeySpace
    rank: int
    replicas: int
    """Ranks with this rank's shard number, itself included. They share one object per block, and the work of storing it."""
    faults: Faults
    meter: Meter
    clock: Callable[[], float]
    fence_timeout_s: float
    """The longest wait for the forward pass. It is below `transfer_timeout_s`, so that the fault names the right cause."""
    slot_timeout_s: float
    """The longest wait for staging memory. It is below `transfer_timeout_s`, and at most `stall_timeout_s`."""
    checksums_of_copies: Mapping[int, Checksum] = field(default_factory=dict)
    """For each group of `KeySpace.copies`. A checksum covers the shard number, which is another one there."""
    state_groups: frozenset[int] = frozenset()
    """The cache groups with windows or recurrent state."""
    shared: SharedMemory | None = None
    """The fast path to the store of this host."""
    folder: Folder | None = None
    """The disk tier behind the store's memory."""
    placement: Placement | None = None
    ranges_per_call: int = RANGES_PER_CALL
    one_pass: Mapping[CacheLayout, OnePass] = field(default_factory=dict)
    """For each layout that the copy loop fits."""
    silence: Silence = field(default_factory=lambda: Silence(time.monotonic, float("inf")))
    load_times: LoadTimes = field(default_factory=lambda: LoadTimes(time.monotonic))
    locations: Locations = field(default_factory=Locations)
    _private_rows: PrivateRows = field(default_factory=PrivateRows)

    @property
    def bytes_beside_kv(self) -> int:
        """The most that a stored object has beside its KV."""
        return self.checksum.trailer_bytes + (SEAL_BYTES if self.key_space.secrets else 0)

    def private_slot(self) -> Slot:
        """This thread's rows for the plain bytes of sealed objects."""
        object_bytes = self.largest.object_bytes + self.checksum.trailer_bytes
        return self._private_rows.slot(object_bytes, pin_memory=self.device.type == "cuda")

    @property
    def heads(self) -> Heads:
        """How the KV heads are divided, for sharing with engines of other tensor parallel sizes.

        Raises:
            ValueError: a job names the form of another size, although this engine shares with no other size.
        """
        if self.key_space.heads is None:
            raise ValueError("a job names shards, and this rank shares with no other tensor parallel size")
        return self.key_space.heads

    @property
    def device(self) -> torch.device:
        """Where the blocks are."""
        return next(iter(self.layouts.values())).device

    @property
    def largest(self) -> CacheLayout:
        """The layout of the largest objects."""
        return max(self.layouts.values(), key=lambda layout: layout.object_bytes)

    def share(self, job: Job) -> Sequence[int]:
        """The positions in the job that this rank moves. Every rank loads all positions.

        If n ranks hold the same bytes of a group, each saves every n-th block of that group. The rank that takes the first
        block changes from job to job, because most jobs have only one block.
        """
        positions, turn = range(len(job.hashes)), self.rank - job.job_id
        if job.kind is Kind.LOAD:
            return positions
        if not self.key_space.copies:
            return positions[turn % self.replicas :: self.replicas]
        mine: list[int] = []
        for group, alike in self._by_group(job, positions).items():
            replicas = self.replicas * self.key_space.copies_in(group)
            mine += alike[turn % replicas :: replicas]
        return sorted(mine)

    def in_files(self, job: Job) -> Sequence[int]:
        """The positions that this rank reads from the folder. A rank without a folder asks the store for them."""
        return () if self.folder is None else job.from_disk

    def object_groups(self, job: Job) -> list[ObjectGroup]:
        """This rank's share of the job, by cache group and form."""
        share = self.share(job)
        forms = by_form(share, (self.form_of(job, p) for p in share)) if job.forms else {self.key_space.form: share}
        return [
            self._object_group(group, form, positions)
            for form, alike in forms.items()
            for group, positions in self._by_group(job, alike).items()
        ]

    def _object_group(self, group: int, form: Form, positions: Sequence[int]) -> ObjectGroup:
        layout = self.layouts[group]
        checksum = self.old_checksum if form.format == RETIRED else self.checksums_of_copies.get(group, self.checksum)
        return ObjectGroup(positions, layout, checksum, form, self.one_pass.get(layout), self.key_space.secret_of(form))

    def _by_group(self, job: Job, positions: Sequence[int]) -> Mapping[int, Sequence[int]]:
        if len(self.layouts) == 1:
            return dict.fromkeys(self.layouts, positions)
        groups: defaultdict[int, list[int]] = defaultdict(list)
        for position in positions:
            groups[self.key_space.group_of(job.hashes[position])].append(position)
        return groups

    def check_active(self, job: Job, *, guarded: bool = False) -> None:
        """Ask before each stage of a job; see `RankLedger.proceed`.

        Raises:
            GivenUpError: the job is over already.
        """
        if not self.ledger.proceed(job.job_id, guarded=guarded):
            raise GivenUpError

    @property
    def shard(self) -> int:
        """Which objects of a block are this rank's."""
        return self.rank // self.replicas

    def form_of(self, job: Job, position: int) -> Form:
        """The form in which the store has this block, or will have it."""
        return Form(*job.forms[position]) if job.forms else self.key_space.form

    def object_keys(self, job: Job) -> list[str]:
        """The job's object keys on this rank, one per position. For a block of another tensor parallel size see `sources`."""
        if not job.forms:
            return self.key_space.object_keys(shard=self.shard, names=job.hashes, epoch=job.epoch)
        blocks = zip(starmap(Form, job.forms), job.hashes, strict=True)
        return [form.keys(self.key_space, [name], shard=self.shard, epoch=job.epoch)[0] for form, name in blocks]

    def block_keys(self, job: Job, positions: Sequence[int]) -> list[str]:
        """The keys that the checksums start with. They are the same on every rank of every tensor parallel size."""
        if not positions:
            return []
        whole = Form(self.form_of(job, positions[0]).format, of=1)
        return whole.keys(self.key_space, [job.hashes[p] for p in positions], shard=0, epoch=job.epoch)

    def sources(self, job: Job, position: int) -> Iterator[tuple[str, Piece, int]]:
        """The objects that hold this rank's heads of a block: key, which heads, and how many heads the object has."""
        form = self.form_of(job, position)
        of = form.of or self.heads.shards
        for piece in self.heads.pieces(self.shard, of):
            (key,) = form.keys(self.key_space, [job.hashes[position]], shard=piece.shard, epoch=job.epoch)
            yield key, piece, self.heads.total // of

    def call(
        self,
        operation: str,
        good: Container[int],
        call: Callable[[], list[int]],
        sizes: Sequence[list[int]] = (),
        owner: str = "",
    ) -> list[int]:
        """The store's answer, one entry per key. Counts bad answers, and the `sizes` of what was moved.

        Raises:
            StoreCallError: the client raised.
        """
        begin = self.clock()
        try:
            with self.silence.call(sum(map(sum, sizes)), owner):
                answers = call()
        except Exception as e:
            self.faults.raised(operation, e)
            raise StoreCallError from e
        finally:
            self.meter.observe(metrics.CALL_TIME, self.clock() - begin, str(self.rank), operation)
        count_bad_answers(self.faults, operation, [a for a in answers if a not in good])
        if self.meter.on:
            self._measure(operation, good, answers, sizes)
        return answers

    def _measure(self, operation: str, good: Container[int], answers: list[int], sizes: Sequence[list[int]]) -> None:
        rank, codes = str(self.rank), Counter("OK" if a in good else answer_name(a) for a in answers)
        for code, count in codes.items():
            self.meter.add(metrics.OBJECTS, count, rank, operation, code)
        if sizes:
            moved = sum(answer or sum(size) for answer, size in zip(answers, sizes, strict=True) if answer in good)
            self.meter.add(metrics.BYTES, moved, rank, operation)

    def exists(self, keys: list[str]) -> list[int]:
        """For each key 1, 0 or a code; the question moves no bytes."""
        return self.call("exists", (0, 1), lambda: self.client.exists(keys))

    def owners_for(self, job: Job) -> tuple[str, ...]:
        """The memory owners that the job's puts prefer. Every rank follows shard 0, so that the ranks agree."""
        if self.placement is None:
            return ()
        beside = job.beside and self.key_space.object_key(shard=0, name=job.beside, epoch=job.epoch)
        home = job.home
        if home and self.key_space.secrets:  # the choice of the owner would tell some bits of a block's hash
            (home,) = self.key_space.secrets[0].hide_blocks("home", [home])
        try:
            with self.silence.call():
                owners = self.placement.owners(home, beside or "")
        except Exception as error:  # noqa: BLE001 - a preference is only a hint
            self.faults.raised("locate", error)
            return ()
        silent = self.silence.owners()
        return tuple(owner for owner in owners if owner not in silent)

    def put(
        self,
        keys: list[str],
        pointers: list[list[int]],
        sizes: Sequence[list[int]],
        *,
        keep: bool,
        owners: Sequence[str] = (),
    ) -> list[int]:
        """For each key 0 or a code."""

        def call() -> list[int]:
            if (codes := self._put_shared(keys, pointers, sizes, owners, keep=keep)) is not None:
                return codes
            if owners:
                return self.client.put_near(owners, keys, pointers, list(sizes), keep=keep)
            return self.client.put(keys, pointers, list(sizes), keep=keep)

        codes = self.call("put", (0,), call, sizes, owners[0] if owners else "")
        if self.meter.on:
            self._count_saved(keys, sizes, codes)
        return codes

    def _count_saved(self, keys: list[str], sizes: Sequence[list[int]], codes: list[int]) -> None:
        saved = Counter[str]()
        for key, size, code in zip(keys, sizes, codes, strict=True):
            is_state = bool(self.state_groups) and parse_key(key).group in self.state_groups
            saved["state" if is_state else "attention"] += sum(size) if code == 0 else 0
        for content, count in saved.items():
            self.meter.add(metrics.SAVED_BYTES, count, str(self.rank), content)

    def _put_shared(
        self,
        keys: list[str],
        pointers: list[list[int]],
        sizes: Sequence[list[int]],
        owners: Sequence[str],
        *,
        keep: bool,
    ) -> list[int] | None:
        if self.shared is None:
            return None
        lengths = [size for (size,) in sizes]
        codes = self.shared.put(keys, [pointer for (pointer,) in pointers], lengths, keep=keep, owners=owners)
        if codes is not None:
            stored = sum(size for size, code in zip(lengths, codes, strict=True) if code == 0)
            self.meter.add(metrics.SHARED_BYTES, stored, str(self.rank), "put")
        return codes

    def count_shared_get(self, sizes: Sequence[int], seconds: float) -> None:
        """Count a read through shared memory like a get. The caller has verified the bytes."""
        rank = str(self.rank)
        self.meter.observe(metrics.CALL_TIME, seconds, rank, "get")
        self.meter.add(metrics.OBJECTS, len(sizes), rank, "get", "OK")
        self.meter.add(metrics.BYTES, sum(sizes), rank, "get")
        self.meter.add(metrics.SHARED_BYTES, sum(sizes), rank, "get")

    def get(self, keys: list[str], pointers: list[list[int]], sizes: Sequence[list[int]], right: range) -> list[int]:
        """For each key the bytes that were read, which should be in `right`, or a code."""

        def read(keys: list[str], pointers: list[list[int]], sizes: list[list[int]]) -> list[int]:
            return self.call("get", right, lambda: self.client.get(keys, pointers, sizes), sizes)

        return self._around_silent_owners(read, keys, pointers, list(sizes))

    def _around_silent_owners(self, read: Callable[..., list[int]], *columns: list[Any]) -> list[int]:
        """The codes of `read`, whose first column has the keys. While some call is silent, each owner gets its own call."""
        if not self.silence.threads():
            return read(*columns)
        by_owner: defaultdict[str, list[int]] = defaultdict(list)
        for index, location in enumerate(self._locate(columns[0])):
            by_owner[location.endpoint].append(index)
        codes = [int(Code.OBJECT_NOT_FOUND)] * len(columns[0])
        for owner, indices in by_owner.items():
            with self.silence.turn(owner or NOT_IN_MEMORY) as allowed:
                if not allowed:
                    meaning = f"{owner or NOT_IN_MEMORY} does not answer, so its blocks are computed; check that host"
                    self.faults.record("owner silent", meaning, count=len(indices))
                    continue
                answers = read(*([column[i] for i in indices] for column in columns))
            for index, code in zip(indices, answers, strict=True):
                codes[index] = code
        return codes

    def get_ranges(self, keys: list[str], pointers: list[int], sizes: list[int], offsets: list[int]) -> list[int]:
        """For each key 0 if its `size` bytes from `offset` on were read, or a code."""
        codes: list[int] = []
        for start in range(0, len(keys), self.ranges_per_call):
            some = slice(start, start + self.ranges_per_call)
            codes += self._around_silent_owners(
                self._get_ranges, keys[some], pointers[some], sizes[some], offsets[some]
            )
        return codes

    def _get_ranges(self, keys: list[str], pointers: list[int], sizes: list[int], offsets: list[int]) -> list[int]:
        def call() -> list[int]:
            read, wrong = self.client.get_parts(keys, pointers, sizes, offsets), int(Code.INVALID_READ)
            return [0 if n == size else n if n < 0 else wrong for n, size in zip(read, sizes, strict=True)]

        return self.call("get", (0,), call, [[size] for size in sizes])

    def stored_sizes(self, keys: list[str]) -> list[int]:
        """The size of each object in the store's memory; 0 if it is unknown."""
        return [location.size for location in self._locate(keys)] if keys else []

    def _locate(self, keys: list[str]) -> list[Location]:
        try:
            with self.silence.call():
                return self.client.locate(keys)
        except Exception as error:  # noqa: BLE001 - the codes of the load's own calls must count
            self.faults.raised("locate", error)
            return [NOWHERE] * len(keys)

    def remove(self, keys: list[str]) -> None:
        """Take objects that must not be read again out of the store; a store that does not do it has been counted."""
        try:
            self.call("remove", (0, int(Code.OBJECT_NOT_FOUND)), lambda: self.client.remove(keys))
        except StoreCallError:  # counted there; the load has failed anyway
            return
