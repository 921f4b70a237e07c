"""A rank beside a GPU takes 1 GiB, unless memory is scarce or its operator has chosen a size."""

import pytest

from kvledger.settings.loading import load_settings
from kvledger.worker.memory import budget


@pytest.mark.parametrize(
    ("free_gib", "given", "has_folder", "mib"),
    [
        (32, {}, False, (1024, 128, 0)),
        (32, {}, True, (768, 128, 256)),
        (31, {}, True, (384, 64, 0)),
        (32, {"staging_bytes": "128MiB"}, True, (128, 64, 0)),
        (32, {"staging_bytes": "768MiB"}, True, (768, 64, 256)),
        (32, {"staging_bytes": "2GiB"}, True, (2048, 64, 256)),
        (32, {"max_batch_bytes": "8MiB"}, False, (1024, 8, 0)),
    ],
)
def test_sizes_of_one_of_eight_ranks(monkeypatch, free_gib, given, has_folder, mib):
    monkeypatch.setattr(budget, "memory_available", lambda: free_gib << 30)
    settings, for_folder = budget.beside_gpu(load_settings(given, {}), 8, has_folder=has_folder)
    assert (settings.staging_bytes >> 20, settings.max_batch_bytes >> 20, for_folder >> 20) == mib
