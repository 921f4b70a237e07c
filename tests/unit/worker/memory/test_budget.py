"""A rank beside a GPU takes 1 GiB, unless memory is scarce or its operator has chosen a size."""

import pytest

from kvledger.settings.loading import load_settings
from kvledger.worker.memory import budget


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
    settings, for_folder = budget.beside_gpu(load_settings(given, {}), 8, tiers=tiers)
    assert (settings.staging_bytes >> 20, settings.max_batch_bytes >> 20, for_folder >> 20) == mib
