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
from collections import defaultdict
from collections.abc import Iterator, Sequence

import torch
import xxhash

ROW_WORDS = 1 << 16
PIECE_BYTES = 8 << 20
"""A device needs five times as much free memory: four for the products, and one for the copy of a piece with gaps."""
KEY_SEED = b"kvledger weights"
_SUMS = 2
_WORD_BYTES = 4
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def digests_of(tensors: Sequence[torch.Tensor]) -> tuple[list[bytes], int]:
    """The digest of each tensor's type, shape and bytes, and how many bytes were read. Tied tensors are read once."""
    places = [(tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()) for tensor in tensors]
    by_device: dict[torch.device, dict[object, torch.Tensor]] = defaultdict(dict)
    for place, tensor in zip(places, tensors, strict=True):
        by_device[tensor.device][place] = tensor
    digests: dict[object, bytes] = {}
    size = 0
    for device, distinct in by_device.items():
        read = on_host if device.type == "cpu" else on_device
        digests.update(zip(distinct, read(list(distinct.values())), strict=True))
        size += sum(tensor.nbytes for tensor in distinct.values())
    return [digests[place] for place in places], size


def on_host(tensors: Sequence[torch.Tensor]) -> list[bytes]:
    digests = []
    for tensor in tensors:
        header, values = _in_memory_order(tensor)
        digest = xxhash.xxh3_128(header)
        for piece in _pieces(values):
            data = _bytes(piece)
            # After `numpy()`, nobody could resize the tensor's storage.
            digest.update(memoryview((ctypes.c_char * len(data)).from_address(data.data_ptr())))
        digests.append(digest.digest())
    return digests


def on_device(tensors: Sequence[torch.Tensor]) -> list[bytes]:
    """For tensors of one device. The current stream reads them, and so sees what the next forward would see."""
    keys = keys_on(tensors[0].device)
    sums = [keys.new_empty((0, _SUMS))]
    counts = []
    headers = []
    for tensor in tensors:
        header, values = _in_memory_order(tensor)
        own = [rows for piece in _pieces(values) for rows in row_sums(_bytes(piece), keys)]
        sums += own
        counts.append(sum(map(len, own)))
        headers.append(header)
    by_tensor = torch.cat(sums).cpu().split(counts)  # the only wait for the device
    return [
        xxhash.xxh3_128_digest(head + rows.numpy().tobytes()) for head, rows in zip(headers, by_tensor, strict=True)
    ]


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
    order = sorted(range(values.dim()), key=values.stride, reverse=True)
    return f"{tensor.dtype} {list(tensor.shape)} {order}".encode(), values.permute(order)


def _pieces(values: torch.Tensor) -> Iterator[torch.Tensor]:
    """Views of at most PIECE_BYTES."""
    if not values.numel():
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
