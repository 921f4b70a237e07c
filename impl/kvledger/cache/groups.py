"""The cache groups that are stored, and which blocks of each group a hit needs."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

from kvledger.cache.block_order import Order, Woven
from kvledger.cache.packed_size import packed_bytes
from kvledger.protocol import NO_BLOCK

if TYPE_CHECKING:
    from kvledger.vllm_glue.compat import StateParts


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """A cache group: layers that share a block table. `index` is vLLM's number of it."""

    index: int
    block_size: int
    """Tokens per block."""
    layer_names: tuple[str, ...]
    window: int | None = None
    """How many computed tokens the next one's layers look back at; None: all."""
    chunk: int | None = None
    """They look back to the last multiple of so many tokens instead (chunked local attention)."""
    recurrent: bool = False
    """A block is the layers' state at its end, in place of KV: the next token needs the last one (`window` is 1)."""
    reads_ahead: bool = False
    """Whether a draft model has layers in it that read tokens behind the block, which vLLM's hash does not cover."""
    replicas: int = 1
    """Ranks, one after the other, that hold the same bytes of this group. They save one object for a block."""
    only_last_window: bool = False
    """The layers read only the window at the end of a request, however early its hit ends (a DFlash draft model)."""
    request_tokens: int = 0
    """With `only_last_window`: the length of the request that a lookup is for (`GroupPlan.for_request`)."""

    def first_seen(self, tokens: int) -> int:
        """Index of the first block that is looked at once so many tokens are computed; vLLM has freed those before it."""
        if self.chunk is not None:
            return tokens // self.chunk * self.chunk // self.block_size
        return 0 if self.window is None else max(0, max(tokens, self.request_tokens) - self.window) // self.block_size

    @property
    def slides(self) -> bool:
        """Whether vLLM frees blocks of running requests, because nothing looks at them any more."""
        return self.window is not None or self.chunk is not None


class Piece(NamedTuple):
    """What one object holds: a group's block up to the request's token `end`. The block may be only partly filled."""

    group: Group
    end: int

    @property
    def number(self) -> int:
        """The block's index in its group's table."""
        return (self.end - 1) // self.group.block_size

    @property
    def is_whole(self) -> bool:
        return self.end % self.group.block_size == 0


@dataclass(frozen=True, kw_only=True)
class GroupPlan:
    """The groups that are stored. Blocks of a request are counted over all of them, in the order in which they become full.

    `hash_block_size` tokens have one of vLLM's hashes; a block is named by the last one in it, for hashes chain.
    """

    groups: tuple[Group, ...]
    hash_block_size: int
    num_blocks: int
    num_ranks: int
    max_blocks_per_request: int
    """Most that a request has at a time."""
    shard_bytes: int = 0
    """Bytes of one block in the cache of the first rank. A plain object in the store has about this size."""
    packs: bool = False
    """Whether the ranks pack the objects of attention layers. A recurrent state is seldom bf16."""
    replicas: int = 1
    """Ranks, one after the other, that have one shard number in keys. They hold the same bytes of every group.

    A group may have more replicas than that. Stored keys depend on this number."""
    other_layers: frozenset[str] = frozenset()
    """Layers of groups that nobody saves, because vLLM makes what they hold anew."""
    other_groups: int = 0
    """How many such groups there are. A pipeline stage may have no layer of them."""
    replay_tokens: int = 0
    """To make these groups anew, vLLM runs so many tokens at the end of a hit through the model again."""
    ahead: int = 0
    """How many tokens behind a block its content depends on, in groups that read ahead."""
    has_draft: bool = False
    """Whether the engine decodes speculatively. The draft need not have KV: it may be made of n-grams."""
    last_chunk: int = 0
    """With batch invariance, so many tokens must follow a hit or a fork. vLLM never schedules a shorter last chunk."""
    mixes_drafts: bool = False
    """Whether vLLM's cache may give a request a block that was computed with other next tokens (contract G18)."""
    core_unit: int = 0
    """Hits of vLLM's own may end within a block, after a multiple of so many tokens; 0: only behind whole blocks."""
    tail_unit: int = 0
    """So may those of the store."""
    states: "Mapping[str, StateParts]" = field(default_factory=dict, compare=False)
    """What the page of each recurrent layer in this process holds. vLLM hands such a page over as bytes."""

    @property
    def num_shards(self) -> int:
        """The shard numbers that keys may have. A block of a group with more replicas uses only some of them."""
        return self.num_ranks // self.replicas

    @property
    def group_replicas(self) -> tuple[tuple[int, int], ...]:
        """For `KeySpace.replicas`: each group in which several shards are the same, and how many are."""
        return tuple((g.index, g.replicas // self.replicas) for g in self.groups if g.replicas > self.replicas)

    @property
    def stored_bytes(self) -> int:
        """About the bytes that an average block takes in the store, over all its objects."""
        places = [self.place(index)[0] for index in range(self.order.width)] if self.groups else []
        packed = packed_bytes(self.shard_bytes) if self.packs else self.shard_bytes
        sizes = [
            self.num_ranks // max(group.replicas, self.replicas) * (self.shard_bytes if group.recurrent else packed)
            for group in places
        ]
        return sum(sizes) // max(1, len(places))

    def with_replicas(self, replicas: int) -> "GroupPlan":
        """The plan in which so many ranks count as replicas, in every group."""
        return replace(self, replicas=replicas, groups=tuple(replace(g, replicas=replicas) for g in self.groups))

    def for_request(self, tokens: int) -> "GroupPlan":
        """The plan that says which blocks the hits of a request with so many tokens need."""
        if not any(group.only_last_window for group in self.groups):
            return self
        groups = tuple(replace(g, request_tokens=tokens) if g.only_last_window else g for g in self.groups)
        return replace(self, groups=groups)

    @cached_property
    def order(self) -> Order:
        """How blocks of the groups follow each other."""
        return Order([group.block_size for group in self.groups])

    def count(self, tokens: int) -> int:
        """Blocks that are full with so many tokens."""
        return self.order.count(tokens)

    def begun(self, tokens: int) -> int:
        """Blocks that so many tokens need: full ones, and those that they begin."""
        return self.count(-(-tokens // self.order.tokens) * self.order.tokens)

    def end(self, blocks: int) -> int:
        """Tokens with which so many blocks are full."""
        return self.order.end(blocks)

    @cached_property
    def slides(self) -> bool:
        """Whether there are layers that do not look at everything."""
        return any(group.slides for group in self.groups)

    @cached_property
    def recurrent(self) -> bool:
        """Whether there are layers with states in place of KV."""
        return any(group.recurrent for group in self.groups)

    @cached_property
    def looks_back(self) -> int:
        """The states of two hits share no block if the hits' ends are at least so many tokens apart."""
        spans = (group.chunk or group.window or 0 for group in self.groups)
        return max(span + -span % self.hit_unit for span in spans)

    @cached_property
    def steadiest(self) -> Group:
        """The group of whose blocks vLLM keeps most: one that looks at everything, if there is one."""
        return min(self.groups, key=lambda group: group.slides)

    def place(self, index: int) -> tuple[Group, int]:
        """Group, and index within it, of the request's block at `index`."""
        group, i = self.order.place(index)
        return self.groups[group], i

    def piece(self, index: int) -> Piece:
        """The request's whole block at `index`."""
        group, number = self.place(index)
        return Piece(group, (number + 1) * group.block_size)

    def index_of(self, piece: Piece) -> int:
        """The index of the request's block that holds the piece."""
        position = next(n for n, group in enumerate(self.groups) if group.index == piece.group.index)
        return self.order.index(position, piece.number)

    @property
    def hit_unit(self) -> int:
        """A hit of the store ends after a multiple of so many tokens."""
        return self.tail_unit or self.order.tokens

    def floor(self, tokens: int) -> int:
        """The last position within so many tokens at which a block of each group ends."""
        return max(0, tokens - tokens % self.order.tokens)

    def hit(self, tokens: int) -> int:
        """Blocks of the longest hit within so many tokens: it ends where a block of each group does."""
        order = self.order
        return tokens // order.tokens * order.width

    def longest_hit(self, tokens: int) -> int:
        """Tokens of the longest hit within so many."""
        return tokens - tokens % self.hit_unit

    def end_pieces(self, tokens: int) -> list[Piece]:
        """What a hit of so many tokens needs, beside the blocks of full attention up to `floor(tokens)`. The last come first."""
        pieces = []
        for group in self.groups:
            size = group.block_size
            begin = group.first_seen(tokens) * size if group.slides else self.floor(tokens)
            pieces += [Piece(group, min(start + size, tokens)) for start in range(begin, tokens, size)]
        return sorted(pieces, key=lambda piece: (piece.end, piece.group.index), reverse=True)

    def always_seen(self, blocks: int) -> Sequence[int]:
        """Of the first so many blocks those that every hit needs."""
        width = self.order.width
        columns = [range(c, blocks, width) for c in range(width) if not self.place(c)[0].slides]
        return columns[0] if len(columns) == 1 else sorted(i for column in columns for i in column)

    def seen_back(self, blocks: int) -> list[int]:
        """What layers that look back only so far will look at behind a hit of so many blocks, the last one first."""
        return [self.index_of(piece) for piece in self.end_pieces(self.end(blocks))]

    def needed(self, names: Sequence[bytes], first: int, blocks: int) -> Sequence[bytes]:
        """What a hit of a prompt's first `blocks` reads, without the full attention of a hit of the `first` blocks."""
        behind = names[first:blocks]
        if not self.slides:
            return behind
        by_index = {first + i: behind[i] for i in self.always_seen(len(behind))}
        by_index |= {i: names[i] for i in self.seen_back(blocks)}
        return [by_index[i] for i in sorted(by_index)]

    def not_seen(self, first: int, blocks: int) -> list[int]:
        """Of the blocks from `first` on those that a hit of so many blocks does not need."""
        if not self.slides:
            return []
        needed = {*self.always_seen(blocks), *self.seen_back(blocks)}
        return [i for i in range(first, blocks) if i not in needed]

    @property
    def whole_loads(self) -> bool:
        """Whether vLLM can use all of a load or nothing: what came of it may lack what its layers will look at.

        With several groups, stored or not, vLLM's scheduler raises an error when it hears of single bad blocks.
        """
        return len(self.groups) + self.other_groups > 1 or self.slides

    def table(self, tables: Sequence[Sequence[int]], is_kept: Callable[[int], bool] | None = None) -> Sequence[int]:
        """Block ids of a request, given vLLM's table of each of its groups; `NO_BLOCK` where it has none.

        Of groups that slide, and only of these, also where it has one that `is_kept` does not want.
        """
        if len(self.groups) == 1 and (is_kept is None or not self.slides):
            return tables[self.groups[0].index]
        return self._woven([tables[group.index] for group in self.groups], is_kept)

    def _woven(self, mine: Sequence[Sequence[int]], is_kept: Callable[[int], bool] | None) -> Sequence[int]:
        def run(group: int, start: int, stop: int) -> Sequence[int]:
            blocks = mine[group][start:stop]
            if is_kept is None or not self.groups[group].slides:
                return blocks
            return [b if b != NO_BLOCK and is_kept(b) else NO_BLOCK for b in blocks]

        length = min(len(table) * group.block_size for table, group in zip(mine, self.groups, strict=True))
        return Woven(self.order, self.count(length), run)

    def with_states(
        self, tables: Sequence[Sequence[int]], states: Mapping[int, Mapping[int, int]]
    ) -> Sequence[Sequence[int]]:
        """vLLM's tables of a request, with only these states in the recurrent groups: by position, each group's block id.

        A table says where a state lies, not which: the last block is written again with each token (contract G9).
        A state is left out unless a block of each group ends with it, because a hit there needs a tail, too.
        """
        mine = list(tables)
        for group in self.groups:
            if group.recurrent:
                mine[group.index] = table = [NO_BLOCK] * len(tables[group.index])
                for end, block_ids in states.items():
                    if end == self.floor(end):
                        table[Piece(group, end).number] = block_ids.get(group.index, NO_BLOCK)
        return mine
