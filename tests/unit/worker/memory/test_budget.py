"""A rank beside a GPU takes 1 GiB, unless memory is scarce or its operator has chosen a size."""

import pytest

from kvledger.settings.loading import load_settings
from kvledger.worker.memory import budget


def beside_gpu(given, ranks, tiers):
    settings = load_settings(given, {})
    return budget.beside_gpu(budget.budget_for(settings, 1 << 20), settings, ranks, tiers=tiers)


@pytest.mark.parametrize(
    ("free_gib", "given", "tiers", "mib"),
    [
        (32, {}, 0, (1024, 128, 256)),
        (32, {}, 1, (768, 128, 256)),
        (31, {}, 1, (384, 64, 0)),
        (32, {"staging_bytes": "128MiB"}, 1, (128, 64, 0)),
        (32, {"staging_bytes": "768MiB"}, 1, (768, 64, 256)),
        (32, {"staging_bytes": "2GiB"}, 1, (2048, 64, 256)),
        (32, {"max_batch_bytes": "8MiB"}, 0, (1024, 8, 256)),
        (32, {}, 2, (768, 128, 128)),
    ],
)
def test_sizes_of_one_of_eight_ranks(monkeypatch, free_gib, given, tiers, mib):
    monkeypatch.setattr(budget, "memory_available", lambda: free_gib << 30)
    assert tuple(size >> 20 for size in beside_gpu(given, 8, tiers)) == mib


@pytest.mark.parametrize(("free_gib", "gpus", "mib"), [(6, 1, 1024), (6, 8, 384), (32, 8, 1024)])
def test_an_engine_with_one_rank_leaves_room_for_the_other_gpus(monkeypatch, tmp_path, free_gib, gpus, mib):
    for name in ("ctl", "-uvm", *range(gpus)):
        (tmp_path / f"nvidia{name}").touch()
    monkeypatch.setattr(budget, "DEVICES", tmp_path)
    monkeypatch.setattr(budget, "memory_available", lambda: free_gib << 30)
    assert beside_gpu({}, 1, 0).staging_bytes >> 20 == mib


@pytest.mark.parametrize(
    ("given", "block_mib", "mib"),
    [({}, 2, (384, 64, 0)), ({}, 152, (8 * 152, 152, 0)), ({"staging_bytes": "384MiB"}, 152, (384, 152, 0))],
)
def test_the_defaults_grow_with_the_block_and_a_size_that_somebody_gave_does_not(given, block_mib, mib):
    """A block of Kimi K3 on one rank has 152 MiB."""
    assert tuple(size >> 20 for size in budget.budget_for(load_settings(given, {}), block_mib << 20)) == mib
