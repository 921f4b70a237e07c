"""Objects ordered by heads, bytes compared with a slow, obvious reader."""

import ctypes

import pytest
import torch

from kvledger.keys import Heads
from kvledger.worker.memory.head_layouts import HeadsByLayer, HeadsFirst, InseparableHeadsError
from kvledger.worker.memory.layout import layer_layout

BLOCKS, HEADS, TOKENS, CONTENT = 6, 4, 8, 16


def heads_outermost(seed: int) -> dict[str, torch.Tensor]:
    shape = (BLOCKS, HEADS, TOKENS, CONTENT)
    return {f"l{i}": torch.randint(256, shape, dtype=torch.uint8, generator=_random(seed + i)) for i in range(3)}


def tokens_outermost(seed: int) -> dict[str, torch.Tensor]:
    return {name: t.transpose(1, 2).contiguous().transpose(1, 2) for name, t in heads_outermost(seed).items()}


def _random(seed: int) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def laid_out(caches: dict[str, torch.Tensor]) -> HeadsFirst:
    return HeadsFirst([layer_layout(name, tensor, BLOCKS) for name, tensor in caches.items()], HEADS)


def expected_object(caches: dict[str, torch.Tensor], block: int) -> torch.Tensor:
    return torch.cat([t[block, head].flatten() for head in range(HEADS) for t in caches.values()])


@pytest.mark.parametrize("form", [heads_outermost, tokens_outermost])
def test_a_device_copies_in_bounded_parts_the_same_bytes_as_a_host(form, monkeypatch):
    caches, target = form(1), form(9)
    layout = laid_out(caches)
    monkeypatch.setattr("kvledger.worker.memory.layout.DEVICE_BYTES", 2 * layout.object_bytes + 1)
    wanted = [4, 0, 3, 1, 2]
    out = torch.empty((5, layout.object_bytes), dtype=torch.uint8)

    layout.via_buffer = True
    layout.gather(wanted, out)

    assert all(torch.equal(row, expected_object(caches, b)) for row, b in zip(out, wanted, strict=True))
    by_host = torch.zeros_like(out)
    laid_out(caches).gather(wanted, by_host)
    assert torch.equal(by_host, out)
    untouched = expected_object(target, 4)
    laid_out(target).scatter([0, 1, 2, 3, 5], out)
    assert torch.equal(expected_object(target, 5), expected_object(caches, 2))
    assert torch.equal(expected_object(target, 4), untouched)


@pytest.mark.parametrize("shards", [1, 4])
def test_ranges_are_the_same_bytes_in_a_block_and_in_the_objects_of_other_sizes(shards):
    """With two kernel blocks in each block, and all layers of a block side by side (BLHNC)."""
    memory = torch.randint(256, (2 * BLOCKS, 3, HEADS, TOKENS, CONTENT), dtype=torch.uint8, generator=_random(1))

    def rank(first: int, end: int) -> HeadsByLayer:
        layers = [layer_layout(f"l{i}", memory[:, i, first:end], BLOCKS) for i in range(3)]
        return HeadsByLayer(layers, end - first)

    def read(addresses: list[int], sizes: list[int]) -> bytes:
        return b"".join(ctypes.string_at(a, n) for a, n in zip(addresses, sizes, strict=True))

    width, moved = HEADS // shards, 0
    for piece in Heads(total=HEADS, shards=2).pieces(1, shards):
        (addresses,), (sizes,) = rank(piece.shard * width, (piece.shard + 1) * width).segments([4])
        stored = read(addresses, sizes)
        for address, size, offset in rank(2, 4).ranges(4, piece, width):
            assert read([address], [size]) == stored[offset : offset + size]
            moved += size
    assert moved == rank(2, 4).object_bytes


@pytest.mark.parametrize("tokens_of_last_layer", [TOKENS, TOKENS // 2])
def test_the_heads_of_an_object_by_layer_are_collected_for_its_checksum(tokens_of_last_layer):
    caches = heads_outermost(1)
    caches["l2"] = caches["l2"][:, :, :tokens_of_last_layer].contiguous()
    layout = HeadsByLayer(laid_out(caches).layers, HEADS)
    out = torch.empty((1, layout.object_bytes), dtype=torch.uint8)
    layout.gather([4], out)
    assert layout.heads_of(out[0].numpy()).tolist() == expected_object(caches, 4).view(HEADS, -1).tolist()


@pytest.mark.parametrize(
    ("kind", "odd"),
    [
        (HeadsFirst, torch.zeros(BLOCKS, HEADS // 2, TOKENS, 2 * CONTENT)),
        (HeadsFirst, torch.zeros(BLOCKS, HEADS * TOKENS * CONTENT)),
        (HeadsFirst, torch.zeros(BLOCKS, HEADS, CONTENT, TOKENS).transpose(2, 3)),
        (HeadsByLayer, torch.zeros(BLOCKS, TOKENS, HEADS, CONTENT).transpose(1, 2)),
    ],
    ids=["fewer heads", "no heads", "tokens innermost", "tokens outside heads"],
)
def test_heads_that_cannot_be_found_are_an_obstacle_only_to_sharing(kind, odd):
    with pytest.raises(InseparableHeadsError, match="odd"):
        kind(
            [layer_layout(name, tensor, BLOCKS) for name, tensor in (heads_outermost(1) | {"odd": odd}).items()], HEADS
        )
