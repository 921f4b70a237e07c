"""The tables to which a load on a device writes. tests/real/gpu/test_switches.py shows why they must be like this."""

import itertools
import mmap

import pytest
import torch

from kvledger.worker.memory.head_layouts import HeadsFirst
from kvledger.worker.memory.layout import CacheLayout

MAP_NORESERVE = 0x4000


def layout_of(cache: torch.Tensor, *, heads_first: bool = False) -> CacheLayout:
    """For a cache [layer, block, head, token, content]."""
    layout = CacheLayout.from_tensors({f"layer{number}": layer for number, layer in enumerate(cache)}, cache.shape[1])
    layout = HeadsFirst(layout.layers, cache.shape[2]) if heads_first else layout
    layout.via_buffer = True
    return layout


@pytest.mark.parametrize("heads_first", [False, True])
@pytest.mark.parametrize(("content", "padding"), [(32, 0), (32, 16), (24, 0), (6, 2), (3, 0)])
@pytest.mark.parametrize("blocks", [1, 5])
def test_a_load_writes_contiguous_integers_and_only_its_blocks_in_any_order_of_memory(
    heads_first, content, padding, blocks
):
    generator, ids = torch.Generator().manual_seed(1), [blocks - 1, 0, 2][:blocks]
    for order in itertools.permutations(range(4)):
        sizes = [(3, blocks, 2, 4)[dim] for dim in order]
        memory = torch.zeros((*sizes, content + padding), dtype=torch.uint8)
        cache = memory[..., :content].permute(*map(order.index, range(4)), 4)
        layout = layout_of(cache, heads_first=heads_first)
        rows = torch.randint(1, 256, (len(ids), layout.object_bytes), dtype=torch.uint8, generator=generator)
        read = torch.zeros_like(rows)

        layout.scatter(ids, rows)
        layout.gather(ids, read)

        assert read.equal(rows)
        assert memory.count_nonzero() == rows.numel()
        assert all(table.is_contiguous() and not table.is_complex() for table in layout.tables.tables)


@pytest.mark.parametrize(("heads_first", "lines"), [(False, 3), (True, 3 * 2)])
def test_a_line_is_as_long_as_the_memory_allows(heads_first, lines):
    """Each line costs an index on the device."""
    layout = layout_of(torch.zeros((3, 5, 2, 4, 32), dtype=torch.uint8), heads_first=heads_first)
    assert layout.tables.lines.shape == (2, lines)


def test_a_table_may_have_more_lines_than_32_bits_count():
    blocks = (1 << 31) + 1
    memory = mmap.mmap(-1, 2 * blocks, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_NORESERVE)
    cache = torch.frombuffer(memory, dtype=torch.uint8).view(2, blocks, 1, 1, 1)
    layout_of(cache).scatter([blocks - 1], torch.tensor([[7, 9]], dtype=torch.uint8))
    assert cache[:, -1].flatten().tolist() == [7, 9]
