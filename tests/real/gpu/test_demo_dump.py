"""The demo's audit reads the KV cache of a CUDA device."""

from types import SimpleNamespace

import torch

from harness.kv_reader import KVReader
from tests.support.ranks import SHAPE, make_caches


def test_the_dump_has_the_bytes_of_the_blocks(tmp_path):
    caches, reader = make_caches("cuda", 1, 2, SHAPE), KVReader()
    reader.rank = 0
    reader.model_runner = SimpleNamespace(
        kv_cache_config=SimpleNamespace(kv_cache_groups=[SimpleNamespace(layer_names=list(caches))]),
        compilation_config=SimpleNamespace(
            static_forward_context={name: SimpleNamespace(kv_cache=cache) for name, cache in caches.items()}
        ),
    )

    reader.dump_blocks([3, 1], 0, str(tmp_path))

    expected = torch.stack([cache.cpu()[[3, 1]] for cache in caches.values()], dim=1)
    assert (tmp_path / "kv_rank0_group0.bin").read_bytes() == expected.numpy().tobytes()
