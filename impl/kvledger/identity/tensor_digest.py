"""Digests of tensors, which are computed where the tensors lie.

Host memory goes through XXH3-128. A device first reduces each row of 256 KiB to two sums, and only the sums go to the host.
A sum is `sum(word[i] * key[i]) mod 2**64`, with words of 32 bits and random keys of 64 bits.

The difference of two words is divisible by 2**31 at most. So that difference times its key is uniform over 2**33 values
or more, and two different rows have both sums equal with a probability of at most 2**-66. Words of 64 bits would not do,
because two flipped top bits can cancel. All replicas need the same keys, so the keys are public. The bound holds for
every difference that was not constructed from the keys.
"""

import ctypes
import hashlib
import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import torch
import xxhash

ROW_WORDS = 1 << 16
PIECE_BYTES = 8 << 20
"""A device needs six times as much free memory: four for the products, and two for copies of a piece with gaps."""
SUMS_ON_DEVICE = 2048
"""So many tensors of sums, of 512 bytes each, wait on the device. Then they go to the host."""
KEY_SEED = b"kvledger weights"
_SUMS = 2
_WORD_BYTES = 4
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class _Aliases(NamedTuple):
    """Tensors with the same bytes in the same order, such as tied weights, or a weight and its transpose."""

    values: torch.Tensor
    headers: dict[int, bytes]
    """The description of each tensor, by its `id`. A model has the same tensor under many names."""


def digests_of(tensors: Sequence[torch.Tensor], *, as_on_device: bool = False) -> tuple[list[bytes], int]:
    """The digest of each tensor's type, shape and bytes, and how many bytes were read. Aliases are read once."""
    by_device: dict[torch.device, list[_Aliases]] = defaultdict(list)
    for aliases in _group(tensors):
        by_device[aliases.values.device].append(aliases)
    digests: dict[int, bytes] = {}
    size = 0
    for device, groups in by_device.items():
        digests |= _read_on_host(groups) if device.type == "cpu" and not as_on_device else _read_on_device(groups)
        size += sum(aliases.values.nbytes for aliases in groups)
    return [digests[id(tensor)] for tensor in tensors], size


def _group(tensors: Sequence[torch.Tensor]) -> list[_Aliases]:
    # A view of only a part of a weight, such as MLA's slices of `kv_b_proj`, is read again. Its digest cannot be derived
    # from that of the whole weight, and leaving it out would change the keys of engines that have updated their weights.
    groups: dict[object, _Aliases] = {}
    for tensor in {id(tensor): tensor for tensor in tensors}.values():
        header, values = _in_memory_order(tensor)
        extent = values.nbytes if values.is_contiguous() else (values.itemsize, values.shape, values.stride())
        place = (values.device, values.data_ptr(), extent)
        groups.setdefault(place, _Aliases(values, {})).headers[id(tensor)] = header
    return list(groups.values())


def _read_on_host(groups: Sequence[_Aliases]) -> dict[int, bytes]:
    digests: dict[int, bytes] = {}
    for values, headers in groups:
        hashes = {header: xxhash.xxh3_128(header) for header in headers.values()}
        for piece in _pieces(values):
            data = _bytes(piece)
            # After `numpy()`, nobody could resize the tensor's storage.
            memory = memoryview((ctypes.c_char * data.nbytes).from_address(data.data_ptr()))
            for running in hashes.values():
                running.update(memory)
        digests |= {number: hashes[header].digest() for number, header in headers.items()}
    return digests


def _read_on_device(groups: Sequence[_Aliases]) -> dict[int, bytes]:
    """The current stream reads the tensors, and so sees what the next forward would see."""
    keys = keys_on(groups[0].values.device)
    counts = [0] * len(groups)

    def launch() -> Iterator[torch.Tensor]:
        for index, aliases in enumerate(groups):
            for piece in _pieces(aliases.values):
                for rows in row_sums(_bytes(piece), keys):
                    counts[index] += len(rows)
                    yield rows

    sums = _to_host(launch())
    digests: dict[int, bytes] = {}
    for aliases, rows in zip(groups, sums.split(counts), strict=True):
        data = rows.numpy().tobytes()
        digests |= {number: xxhash.xxh3_128_digest(header + data) for number, header in aliases.headers.items()}
    return digests


def _to_host(sums: Iterable[torch.Tensor]) -> torch.Tensor:
    """Joins the sums. This waits for the device once for each `SUMS_ON_DEVICE`, which is up to 16 GiB of weights."""
    left = iter(sums)
    parts = [torch.empty((0, _SUMS), dtype=torch.int64, device="cpu")]
    while some := list(itertools.islice(left, SUMS_ON_DEVICE)):
        parts.append(torch.cat(some).cpu())
    return torch.cat(parts)


def keys_on(device: torch.device) -> torch.Tensor:
    """The keys do not come from torch's generators, whose numbers may differ between releases."""
    stream = hashlib.shake_128(KEY_SEED).digest(_SUMS * ROW_WORDS * torch.int64.itemsize)
    keys = torch.frombuffer(bytearray(stream), dtype=torch.int64)
    return keys.view(_SUMS, ROW_WORDS).to(device, non_blocking=True)


def row_sums(data: torch.Tensor, keys: torch.Tensor) -> Iterator[torch.Tensor]:
    """The sums of the whole rows of these bytes, and then those of the rest."""
    if len(data) % _WORD_BYTES or data.storage_offset() % _WORD_BYTES or data.data_ptr() % _WORD_BYTES:
        data = torch.cat([data, data.new_zeros(-len(data) % _WORD_BYTES)])
    words = data.view(torch.int32)
    rest = len(words) % ROW_WORDS
    whole = len(words) - rest
    if whole:
        yield (words[:whole].view(-1, 1, ROW_WORDS) * keys).sum(-1)
    if rest:
        yield (words[whole:].view(1, 1, rest) * keys[:, :rest]).sum(-1)


def _in_memory_order(tensor: torch.Tensor) -> tuple[bytes, torch.Tensor]:
    """A description and a view of the tensor. Many kernels keep transposed weights, and the view spares their copy."""
    integer = _INTEGERS.get(tensor.itemsize, tensor.dtype)  # torch cannot copy every quantised type
    values = tensor.detach().view(integer).squeeze()
    strides = values.stride()
    order = sorted(range(len(strides)), key=strides.__getitem__, reverse=True)
    header = f"{tensor.dtype} {list(tensor.shape)} {order}".encode()
    return header, values if order == sorted(order) else values.permute(order)


def _pieces(values: torch.Tensor) -> Iterator[torch.Tensor]:
    """Views of at most PIECE_BYTES."""
    if not values.numel():
        return
    if values.nbytes <= PIECE_BYTES:  # most tensors are small, and splitting one takes longer than reading it
        yield values
        return
    if values.is_contiguous():
        values = values.view(-1)
    if count := PIECE_BYTES // (values.nbytes // len(values)):
        yield from values.split(count)
    else:
        for part in values:
            yield from _pieces(part)


def _bytes(piece: torch.Tensor) -> torch.Tensor:
    # `view(-1)` would keep the stride of a single value, and torch then refuses the view as bytes.
    return piece.contiguous().as_strided([piece.numel()], [1]).view(torch.uint8)
