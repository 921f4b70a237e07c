"""A rank whose blocks are large enough for the copy loop. It has two layers, so that the order of heads and layers matters."""

import struct
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from xxhash import xxh3_64_intdigest as xxh3

from kvledger.keys import COMPRESSED, RETIRED, Form
from kvledger.worker.memory.checksum import ALL_BITS
from tests.support.zstd import compress
from tests.unit.worker.ranks import SETTINGS, Rank

KV = np.random.default_rng(0).integers(1, 256, (2, 8, 4, 1, 128), np.uint8)
"""Two layers of eight blocks of four heads. The even blocks compress."""
KV[:, ::2, ..., 1::2] = 63
WAYS = ("loop", "loop as beside a GPU", "PyTorch")
OWN = Form()


def stored(
    block: int, form: Form = OWN, *, by_layer: bool = False, flipped: bool = False, sums: bool = True
) -> dict[str, bytes]:
    """The objects of a block, made without the product's layouts and checksums. `flipped` damages the last head."""
    shards, kv, found = form.of or 2, KV[:, block].copy(), {}
    tags = [xxh3(f"kvl{form.format}@n.e@r0of1@g0@{block:02x}".encode(), head) for head in range(4)]
    entries = [
        struct.pack("<2Q", tag, xxh3(kv[:, head].tobytes(), tag) if sums else tag ^ ALL_BITS)
        for head, tag in enumerate(tags)
    ]
    kv[0, -1, 0, 0] ^= flipped
    for shard in range(shards):
        heads = slice(shard * 4 // shards, (shard + 1) * 4 // shards)
        data = (kv[:, heads] if by_layer else kv[:, heads].swapaxes(0, 1)).tobytes()
        row = np.frombuffer(data if form.format == RETIRED else data + b"".join(entries[heads]), np.uint8).copy()
        size = compress(row) if form.format == COMPRESSED else len(row)
        found[f"kvl{form.format}@n.e@r{shard}of{shards}@g0@{block:02x}"] = row[:size].tobytes()
    return found


class TwoLayerRank(Rank):
    """The second of two ranks, which copies in one of the `WAYS`. A slot has four rows at most."""

    def __init__(self, way: str, *, by_layer: bool = False, row_bytes: int = 0, **key_fields: Any) -> None:
        self.kv = torch.from_numpy(KV[:, :, 2:])
        self.cache = self.kv.contiguous()
        settings = replace(SETTINGS, protocol="rdma") if by_layer else SETTINGS  # see `Settings.objects_by_layer`
        self._build(settings, list(self.cache), 2, **key_fields)
        assert self.context.objects.one_pass
        self.layout.via_buffer = way == "loop as beside a GPU"
        if way == "PyTorch":
            self.context.objects.one_pass.clear()
        self._add_staging(4, row_bytes or self.layout.object_bytes + 64)

    def loaded(self) -> set[int]:
        """The blocks that have their KV. All other blocks must be empty."""
        right = {block for block in range(8) if self.cache[:, block].equal(self.kv[:, block])}
        assert not self.cache[:, sorted(set(range(8)) - right)].any()
        return right
