"""One list over several groups: blocks follow each other as they become full."""

import itertools

import pytest

from kvledger.cache.block_order import Order, Woven

SIZES = [[16], [1, 2], [16, 16], [16, 32], [32, 16, 16], [48, 32]]
ROUNDS = 3


@pytest.fixture(params=SIZES, ids=str)
def sizes(request):
    return request.param


def full_blocks(sizes: list[int], tokens: int) -> list[tuple[int, int]]:
    """(group, index) of the blocks that are full with so many tokens, the first to be full first."""
    ends = sorted((end, g) for g, size in enumerate(sizes) for end in range(size, tokens + 1, size))
    return [(g, end // sizes[g] - 1) for end, g in ends]


def test_blocks_are_counted_and_placed_as_they_become_full(sizes):
    order = Order(sizes)
    for tokens in range(ROUNDS * order.tokens + 1):
        blocks = full_blocks(sizes, tokens)
        assert order.count(tokens) == len(blocks)
        assert [order.place(i) for i in range(len(blocks))] == blocks
        assert [order.index(*place) for place in blocks] == list(range(len(blocks)))
        last = max(((i + 1) * sizes[g] for g, i in blocks), default=0)
        assert order.end(len(blocks)) == last


def test_lists_are_woven_like_the_blocks(sizes):
    order = Order(sizes)
    blocks = full_blocks(sizes, ROUNDS * order.tokens - 1)
    woven = Woven(order, len(blocks), lambda group, start, stop: [(group, i) for i in range(start, stop)])
    assert list(woven) == blocks
    for start, stop, step in itertools.product([None, 0, 1, 4, -2, 99], [None, 0, 3, -1, 99], [None, 2]):
        assert woven[start:stop:step] == blocks[start:stop:step]


def test_a_shorter_list_is_woven_as_far_as_it_goes():
    """The last round may have begun only: a slice looks at whole rounds."""
    names = ["a", "b", "c"]
    woven = Woven(
        Order([4, 4]), 5, lambda group, start, stop: names[start:stop] if group == 0 else names[start:stop][:2]
    )
    assert woven[:] == ["a", "a", "b", "b", "c"]
    with pytest.raises(IndexError):
        woven[5]
