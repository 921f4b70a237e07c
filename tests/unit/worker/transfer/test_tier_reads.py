"""Reads of a rank's heads out of the objects of another tensor parallel size, which take several batches."""

import pytest

from kvledger.keys import Form
from kvledger.protocol import Kind
from kvledger.worker.transfer import tier_reads
from kvledger.worker.transfer.tier_reads import WRONG_SIZE, read_tier
from tests.support.dict_tier import DictTier
from tests.support.watched import for_rank
from tests.unit.worker.two_layers import TwoLayerRank, stored

BLOCKS = (5, 2, 7, 3)


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(tier_reads, "KEYS_PER_READ", 3)


def tier_with(form: Form) -> DictTier:
    return DictTier("disk", {key: data for block in BLOCKS for key, data in stored(block, form).items()})


def own_objects() -> list[bytes]:
    return [stored(block).popitem()[1] for block in BLOCKS]


def read(tier: DictTier, form: Form) -> list[bytes | None]:
    """The bytes that each block's answer stands for. None if the tier lacks the block."""
    rank = TwoLayerRank("PyTorch")
    objects = rank.context.objects
    job = rank.start(Kind.LOAD, BLOCKS, forms=(form,) * len(BLOCKS))
    (group,) = objects.object_groups(job)
    slot = rank.staging.take(len(BLOCKS), 0.0)
    answers = read_tier(
        objects, for_rank(tier, rank.context), job, group, dict(enumerate(objects.object_keys(job))), slot
    )
    rows = zip(slot.rows.numpy(), answers, strict=True)
    return [None if isinstance(answer, FileNotFoundError) else row[:answer].tobytes() for row, answer in rows]


@pytest.mark.parametrize("form", [Form(of=1), Form(of=4)], ids=["fewer ranks", "more ranks"])
def test_each_batch_fills_its_own_rows(form):
    assert read(tier_with(form), form) == own_objects()


@pytest.mark.parametrize("shard", [2, 3])
@pytest.mark.parametrize(("missing", "cut_off"), [(0, 3), (3, 1)])
def test_one_bad_source_costs_its_own_block_and_no_other(shard, missing, cut_off):
    form = Form(of=4)
    tier = tier_with(form)
    keys = [list(stored(block, form))[shard] for block in BLOCKS]
    del tier.objects[keys[missing]]
    tier.objects[keys[cut_off]] = b"too short"
    wanted = own_objects()
    wanted[missing], wanted[cut_off] = None, bytes(WRONG_SIZE)
    assert read(tier, form) == wanted
