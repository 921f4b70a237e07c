"""A rank's KV cache, with marks in place of KV.

Like real KV, a mark depends on the layer, on the rank's share of it, on the weights, and on all tokens so far. In an attention
layer each token has its own mark. The mark of a recurrent state fills its block.
"""

import mmap
import zlib
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

import numpy
import torch
from numpy.lib.stride_tricks import sliding_window_view
from vllm.v1.kv_cache_interface import KVCacheSpec, MambaSpec

from tests.simulated.published.model import Model
from tests.simulated.published.shares import Share

NOISE_BYTES = 64 << 20
NOISE = numpy.frombuffer(numpy.random.default_rng(0).bytes(NOISE_BYTES), dtype=numpy.uint8) & 0x83 | 0x3C
"""Each mark is a slice of these bytes. Read as any float type, they are finite numbers with random signs, and never 0."""
SPOILED = 0x40
"""No mark has this byte."""
SPOILED_BYTES = 64
NAN = -1
NAN_BYTE = 0xFF
"""A span with the shift `NAN` is written with this byte, which is NaN in each float type."""
FEW_TOKENS = 8
ODD_FACTOR = numpy.uint64(0x9E3779B97F4A7C15)
NULL_BLOCK = 0
"""In a block table: a window has moved on, or no state is kept here."""


def digests(tokens: Sequence[int]) -> numpy.ndarray:
    """For each position, a number that depends on all tokens up to that position."""
    mixed = numpy.array(tokens, dtype=numpy.uint64) + (numpy.arange(len(tokens), dtype=numpy.uint64) << 32)
    for _ in range(2):
        mixed *= ODD_FACTOR
        mixed ^= mixed >> 29
    return (mixed.cumsum() >> 2).astype(numpy.int64)


class Span(NamedTuple):
    """The KV of a request's tokens from `start` to `stop` in one cache group. A recurrent group has the state at `stop`."""

    group: int
    table: numpy.ndarray
    start: int
    stop: int
    digests: numpy.ndarray | None
    """None stands for KV that no hit may use, such as that of a rejected draft token."""
    shift: int = 0
    """Is added to the digests. Each set of weights has its own shift."""

    @classmethod
    def in_block(cls, group: int, block: int, size: int, stop: int, digests: numpy.ndarray | None) -> "Span":
        """The tokens up to `stop` in a single block, which has room for `size` tokens."""
        position = (stop - 1) // size
        return cls(group, numpy.broadcast_to(block, position + 1), position * size, stop, digests)


class Layer:
    """`pages` has five indices: the scheduler's block, the kernel's block within it, the head, the row and the byte."""

    def __init__(self, name: str, pages: numpy.ndarray, share: Share, block_tokens: int) -> None:
        self.name = name
        self._pages = pages
        self._block_tokens = block_tokens
        self._salt = zlib.crc32(f"{name} {share}".encode())

    def spoil(self, blocks: numpy.ndarray | int) -> None:
        self._pages[blocks, 0, 0, 0, :SPOILED_BYTES] = SPOILED


class StateLayer(Layer):
    def write(self, span: Span) -> None:
        block = self._block(span)
        if span.digests is None:
            # No hit may use this state. It still differs between the ranks' shares, as the check of copies expects.
            start = (span.stop + self._salt) % (NOISE_BYTES - SPOILED_BYTES)
            self._pages[block, 0, 0, 0, :SPOILED_BYTES] = NOISE[start : start + SPOILED_BYTES]
        else:
            self._pages[block] = NAN_BYTE if span.shift == NAN else self._mark(span)

    def first_wrong_token(self, span: Span, shifts: Collection[int]) -> int | None:
        page = self._pages[self._block(span)]
        is_right = any(numpy.array_equal(page, self._mark(span._replace(shift=shift))) for shift in shifts)
        return None if is_right else span.stop

    def _block(self, span: Span) -> int:
        return span.table[(span.stop - 1) // self._block_tokens]

    def _mark(self, span: Span) -> numpy.ndarray:
        page = self._pages[0]
        start = (span.digests[span.stop - 1] + span.shift + self._salt) % (NOISE_BYTES - page.size)
        return NOISE[start : start + page.size].reshape(page.shape)


class AttentionLayer(Layer):
    """A row holds one token, or several tokens that the layer compresses. The last of these tokens writes the row."""

    def __init__(
        self, name: str, pages: numpy.ndarray, share: Share, block_tokens: int, spec: KVCacheSpec, model: Model
    ) -> None:
        super().__init__(name, pages, share, block_tokens)
        _, kernel_blocks, heads, self._kernel_rows, row_bytes = pages.shape
        self._marks = sliding_window_view(NOISE, heads * row_bytes)
        self._row_shape = (-1, heads, row_bytes)
        module = model.config.compilation_config.static_forward_context[name]
        self._next_tokens = model.config.num_hash_lookahead_tokens if getattr(module, "is_draft_layer", False) else 0

        # Under decode-context parallelism the ranks take turns, each with a run of rows.
        rows = numpy.arange(kernel_blocks * self._kernel_rows)
        row_tokens = spec.block_size // len(rows)
        context_ranks = block_tokens // spec.block_size
        run = max(1, model.config.parallel_config.cp_kv_cache_interleave_size // row_tokens)
        among_all_ranks = (rows // run * context_ranks + share.tokens) * run + rows % run
        self._row_of_token = numpy.full(block_tokens, -1)
        self._row_of_token[(among_all_ranks + 1) * row_tokens - 1] = rows

    def write(self, span: Span) -> None:
        for tokens, places in self._single_rows(span) if span.stop - span.start <= FEW_TOKENS else [self._rows(span)]:
            if span.shift == NAN:
                self._pages[places] = NAN_BYTE
            else:
                self._pages[places] = SPOILED if span.digests is None else self._marks_of(span, tokens)

    def first_wrong_token(self, span: Span, shifts: Collection[int]) -> int | None:
        tokens, places = self._rows(span)
        rows = self._pages[places]
        for shift in shifts:
            is_wrong = (rows != self._marks_of(span._replace(shift=shift), tokens)).any(axis=(1, 2))
            if not is_wrong.any():
                return None
            tokens = tokens[is_wrong]
            rows = rows[is_wrong]
        return int(tokens[0]) + 1

    def _rows(self, span: Span) -> tuple[numpy.ndarray, tuple]:
        """The span's tokens that have a row on this rank, and the places of these rows."""
        tokens = numpy.arange(span.start, span.stop)
        positions, offsets = numpy.divmod(tokens, self._block_tokens)
        blocks, rows = span.table[positions], self._row_of_token[offsets]
        here = (blocks != NULL_BLOCK) & (rows >= 0)
        kernel_blocks, kernel_rows = numpy.divmod(rows[here], self._kernel_rows)
        return tokens[here], (blocks[here], kernel_blocks, slice(None), kernel_rows)

    def _single_rows(self, span: Span) -> Iterator[tuple[int, tuple]]:
        """Like `_rows`, but token by token. For a decode step that is several times faster."""
        for token in range(span.start, span.stop):
            position, offset = divmod(token, self._block_tokens)
            block, row = span.table.item(position), self._row_of_token.item(offset)
            if block != NULL_BLOCK and row >= 0:
                kernel_block, kernel_row = divmod(row, self._kernel_rows)
                yield token, (block, kernel_block, slice(None), kernel_row)

    def _marks_of(self, span: Span, tokens: numpy.ndarray | int) -> numpy.ndarray:
        starts = (span.digests[tokens + self._next_tokens] + span.shift + self._salt) % len(self._marks)
        return self._marks[starts].reshape(self._row_shape)


class MarkedCache:
    """`layers` is what vLLM hands to the rank's connector. `model` is the rank's pipeline stage."""

    def __init__(self, model: Model, shares: dict[str, Share]) -> None:
        self._memory, self.layers = model.allocate_cache()
        self._groups: dict[int, list[StateLayer | AttentionLayer]] = {}
        for group, size in model.block_tokens.items():
            self._groups[group] = []
            for name, spec in model.rank_cache.kv_cache_groups[group].kv_cache_specs.items():
                pages = self.layers[name].view(torch.uint8).unflatten(0, (model.rank_cache.num_blocks, -1)).numpy()
                if isinstance(spec, MambaSpec):
                    self._groups[group].append(StateLayer(name, pages, shares[name], size))
                else:
                    self._groups[group].append(AttentionLayer(name, pages, shares[name], size, spec, model))

    def write(self, span: Span) -> None:
        for layer in self._groups[span.group]:
            layer.write(span)

    def wrong(self, span: Span, shifts: Collection[int] = (0,)) -> str | None:
        """The first place where the span does not have this rank's marks with one of these shifts."""
        for layer in self._groups[span.group]:
            if token := layer.first_wrong_token(span, shifts):
                return f"group {span.group}, token {token}, {layer.name}"
        return None

    def spoil(self, blocks: Sequence[int]) -> None:
        """Overwrites the beginning of these blocks. That is enough for each check, and much faster than whole blocks."""
        numbers = numpy.array(blocks)
        for layers in self._groups.values():
            for layer in layers:
                layer.spoil(numbers)

    def erase(self) -> None:
        """Sets all bytes to 0, so that no mark of an earlier request can pass for a loaded one."""
        self._memory.madvise(mmap.MADV_DONTNEED)
