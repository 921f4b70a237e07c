"""The counts by stretches, against a plain union of all holds."""

import random

import pytest

from kvledger.scheduler.retention.kept_blocks import STRETCH, KeptBlocks


@pytest.mark.parametrize("seed", range(3))
def test_a_block_is_kept_exactly_while_some_hold_has_it(seed):
    chance, kept, holds = random.Random(seed), KeptBlocks(), []
    names = [bytes([number % 150]) for number in range(3 * STRETCH)]
    lengths = [0, 1, STRETCH - 1, STRETCH, STRETCH + 1, 3 * STRETCH]
    for step in range(200):
        if step < 100 and (not holds or chance.random() < 0.6):
            holds.append(chance.choice([names, names[1:], names[:1] * 200])[: chance.choice(lengths)])
            kept.add(holds[-1])
        elif holds:
            kept.remove(holds.pop(chance.randrange(len(holds))))
        assert set(kept.blocks) == set().union(*holds)
    assert not kept._stretches
