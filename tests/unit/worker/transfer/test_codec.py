"""What counts as a right object in a staging row."""

import pytest
import torch

from kvledger.protocol import Kind
from kvledger.worker.transfer.batch import Staged
from kvledger.worker.transfer.codec import is_right
from tests.unit.worker.ranks import Rank, objects


@pytest.mark.parametrize("surplus", [-1, 0, 1])
def test_a_plain_object_is_right_only_with_its_exact_size(surplus):
    rank, ((key, data),) = Rank(), objects(3).items()
    (group,), slot = rank.context.objects.object_groups(rank.start(Kind.LOAD, (3,))), rank.staging.take(1, 0.0)
    slot.rows[0, : len(data)] = torch.tensor(list(data), dtype=torch.uint8)
    assert is_right(group, Staged(key, slot, 0, len(data) + surplus), key, settled=True) == (surplus == 0)
