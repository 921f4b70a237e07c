"""Which objects a rank moves for a job: their keys, forms and checksums. Nothing here calls a tier."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import torch

from kvledger.cipher import ENCRYPTION_BYTES
from kvledger.keys import COMPRESSED, ENCRYPTED, PACKED, RETIRED, Form, Heads, KeySpace, Piece, by_form
from kvledger.labels import label_of
from kvledger.protocol import Discard, Job, Kind, Use
from kvledger.worker.memory.checksum import Checksum, Crc32c
from kvledger.worker.memory.head_layouts import HeadsByLayer
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.nan_check import NanCheck
from kvledger.worker.memory.one_pass import OnePass
from kvledger.worker.memory.packing import CannotUnpackError, Packer
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.last_layer import LastLayer


class UsedBlocks(NamedTuple):
    """The blocks of a `Use`. The fields are those with which a `Job` names its objects."""

    hashes: Sequence[bytes]
    epoch: str
    forms: Sequence[tuple[int, int]]
    home: bytes
    beside: bytes = b""


Named = Job | UsedBlocks
Sources = Iterator[tuple[str, Piece, int]]


def stays_in_memory(blocks: Named) -> bool:
    """Whether no tier takes these blocks. They are all of one request, so the first one tells."""
    return bool(blocks.hashes) and label_of(blocks.hashes[0]).in_memory


@dataclass(slots=True)
class ObjectGroup:
    """The objects of a job that have the same cache group and form."""

    positions: Sequence[int]
    layout: CacheLayout
    checksum: Checksum
    form: Form = field(default_factory=Form)
    one_pass: OnePass | None = None
    """None: the objects are copied by PyTorch, and summed by the xxhash library."""
    packer: Packer | None = None
    """None: this rank writes plain objects."""

    def __post_init__(self) -> None:
        if isinstance(self.checksum, Crc32c):
            self.one_pass = None
        if isinstance(self.layout, HeadsByLayer):
            self.checksum = self.checksum.of_scattered_heads(self.layout.heads_of)

    @property
    def object_bytes(self) -> int:
        """The size of one object, before it is packed."""
        return self.layout.object_bytes + self.checksum.trailer_bytes

    @property
    def may_be_packed(self) -> bool:
        """That is up to each object's writer."""
        return self.form.object_format in (PACKED, ENCRYPTED)

    @property
    def may_be_zstd(self) -> bool:
        return self.form.object_format in (COMPRESSED, ENCRYPTED)

    @property
    def unpacker(self) -> OnePass:
        """The loop, for an object that is packed. Raises CannotUnpackError."""
        if self.one_pass is None:
            raise CannotUnpackError("this rank has no copy loop, as its log says at the start")
        return self.one_pass

    @property
    def stored_sizes(self) -> range:
        """The sizes that an object can have in a staging row."""
        return range(1 if self.may_be_packed or self.may_be_zstd else self.object_bytes, self.object_bytes + 1)

    @property
    def most_stored_bytes(self) -> int:
        return self.stored_sizes[-1]

    def without_sums(self) -> "ObjectGroup":
        """The same objects on a way on which the cipher proves their bytes."""
        return replace(self, checksum=self.checksum.without_sums())

    def segments(self, block_ids: Sequence[int], trailers: Slot) -> tuple[list[list[int]], list[list[int]]]:
        """Direct transfers: the addresses and sizes of each block's object."""
        pointers, sizes = self.layout.segments(block_ids)
        if not self.checksum.trailer_bytes:
            return pointers, sizes
        for row, starts in enumerate(pointers):
            starts.extend(trailers.pointer(row))
        return pointers, [[*sizes[0], self.checksum.trailer_bytes]] * len(sizes)


@dataclass(frozen=True, slots=True, kw_only=True)
class RankObjects:
    layouts: Mapping[int, CacheLayout]
    """The layout of each cache group that has layers on this rank."""
    checksum: Checksum
    old_checksum: Checksum
    """The checksum for objects of format 1."""
    key_space: KeySpace
    rank: int
    replicas: int
    """Ranks with this rank's shard number, itself included. They share one object per block, and the work of saving it."""
    checksums_of_replicas: Mapping[int, Checksum] = field(default_factory=dict)
    """For each group of `KeySpace.replicas`. A checksum covers the shard number, which is another one there."""
    state_groups: frozenset[int] = frozenset()
    """The cache groups with windows or recurrent state."""
    one_pass: Mapping[CacheLayout, OnePass] = field(default_factory=dict)
    """For each layout that the copy loop fits."""
    packers: Mapping[CacheLayout, Packer] = field(default_factory=dict)
    """For each layout whose objects this rank packs."""
    nan_checks: Mapping[CacheLayout, NanCheck] = field(default_factory=dict)
    """For each layout that has a layer of plain floats."""
    last_layers: Mapping[CacheLayout, LastLayer] = field(default_factory=dict)
    """For each layout of `nan_checks`."""

    @property
    def bytes_beside_kv(self) -> int:
        """The most that a row needs beside its KV. A tier's encrypted object is read into its row, and decrypted there."""
        return self.checksum.trailer_bytes + (ENCRYPTION_BYTES if self.key_space.secrets else 0)

    @property
    def memory_is_encrypted(self) -> bool:
        """Whether the cipher proves all bytes that come from the store's memory."""
        return bool(self.key_space.memory_secrets)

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

    def used_blocks(self, use: Use) -> UsedBlocks:
        others = {name: (number, of) for name, number, of in use.forms}
        forms = [others.get(name, self.key_space.form) for name in use.names] if others else []
        return UsedBlocks(use.names, use.epoch, forms, home=next(iter(use.names), b""))

    def share(self, job: Job) -> Sequence[int]:
        """The positions in the job that this rank moves. Every rank loads all positions."""
        return range(len(job.hashes)) if job.kind is Kind.LOAD else self.share_to_save(job, job.job_id)

    def share_to_save(self, blocks: Named, first_rank: int = 0) -> Sequence[int]:
        """If n ranks hold the same bytes of a group, each saves every n-th block of that group. The rank that takes the first
        block changes from job to job, because most jobs have only one block.
        """
        positions = range(len(blocks.hashes))
        turn = self.rank - first_rank
        if not self.key_space.replicas:
            return positions[turn % self.replicas :: self.replicas]
        mine: list[int] = []
        for group, alike in self._by_group(blocks, positions).items():
            replicas = self.replicas * self.key_space.replicas_in(group)
            mine += alike[turn % replicas :: replicas]
        return sorted(mine)

    def object_groups(self, job: Job) -> list[ObjectGroup]:
        return self.grouped(job, self.share(job))

    def grouped(self, blocks: Named, share: Sequence[int]) -> list[ObjectGroup]:
        """These positions, by cache group and form."""
        forms = (
            by_form(share, (self.form_of(blocks, p) for p in share)) if blocks.forms else {self.key_space.form: share}
        )
        return [
            self._object_group(group, form, positions)
            for form, alike in forms.items()
            for group, positions in self._by_group(blocks, alike).items()
        ]

    def _object_group(self, group: int, form: Form, positions: Sequence[int]) -> ObjectGroup:
        layout = self.layouts[group]
        is_retired = form.object_format == RETIRED
        checksum = self.old_checksum if is_retired else self.checksums_of_replicas.get(group, self.checksum)
        return ObjectGroup(positions, layout, checksum, form, self.one_pass.get(layout), self.packers.get(layout))

    def _by_group(self, blocks: Named, positions: Sequence[int]) -> Mapping[int, Sequence[int]]:
        if len(self.layouts) == 1:
            return dict.fromkeys(self.layouts, positions)
        groups: defaultdict[int, list[int]] = defaultdict(list)
        for position in positions:
            groups[self.key_space.group_of(blocks.hashes[position])].append(position)
        return groups

    @property
    def shard(self) -> int:
        """Which objects of a block are this rank's."""
        return self.rank // self.replicas

    def form_of(self, blocks: Named, position: int) -> Form:
        """The form in which the store has this block, or will have it."""
        return Form(*blocks.forms[position]) if blocks.forms else self.key_space.form

    def object_keys(self, blocks: Named) -> list[str]:
        """The object keys on this rank, one per position. For a block of another tensor parallel size see `sources`."""
        if not blocks.forms:
            return self.key_space.object_keys(shard=self.shard, names=blocks.hashes, epoch=blocks.epoch)
        return [self.object_key(blocks, position) for position in range(len(blocks.hashes))]

    def discarded_keys(self, discard: Discard) -> list[str]:
        """The objects from which this rank would read these blocks."""
        blocks = UsedBlocks(discard.hashes, discard.epoch, discard.forms, home=b"")
        if not blocks.forms:
            return self.object_keys(blocks)
        return [key for position in range(len(blocks.hashes)) for key in self.keys_at(blocks, position)]

    def object_key(self, blocks: Named, position: int) -> str:
        form, name = self.form_of(blocks, position), blocks.hashes[position]
        return form.keys(self.key_space, [name], shard=self.shard, epoch=blocks.epoch)[0]

    def block_keys(self, blocks: Named, positions: Sequence[int]) -> list[str]:
        """The keys that the checksums start with. They are the same on every rank of every tensor parallel size."""
        if not positions:
            return []
        whole = Form(self.form_of(blocks, positions[0]).format, of=1)
        return whole.written_keys(self.key_space, [blocks.hashes[p] for p in positions], shard=0, epoch=blocks.epoch)

    def sources(self, blocks: Named, position: int) -> Sources:
        """The objects that hold this rank's heads of a block: key, which heads, and how many heads the object has."""
        form = self.form_of(blocks, position)
        of = form.of or self.heads.shards
        for piece in self.heads.pieces(self.shard, of):
            (key,) = form.keys(self.key_space, [blocks.hashes[position]], shard=piece.shard, epoch=blocks.epoch)
            yield key, piece, self.heads.total // of

    def keys_at(self, blocks: Named, position: int) -> list[str]:
        """Like `stored_keys`, for one position."""
        if self.form_of(blocks, position).of:
            return [key for key, _, _ in self.sources(blocks, position)]
        return [self.object_key(blocks, position)]

    def stored_keys(
        self, blocks: Named, keys: Sequence[str] | Mapping[int, str], group: ObjectGroup, positions: Sequence[int]
    ) -> list[str]:
        """The objects from which these positions are read. A block of another tensor parallel size may need several."""
        if group.form.of:
            return [key for position in positions for key, _, _ in self.sources(blocks, position)]
        return [keys[position] for position in positions]
