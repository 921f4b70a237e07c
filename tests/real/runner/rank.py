"""Limits the KV cache that vLLM measures. vLLM's own flags for its size would turn the extensible cache off."""

import os

from vllm.v1.worker import gpu_worker

from tests.real.runner.cases import MOST_BLOCKS

_measure = gpu_worker.measure_kv_cache_blocks


class FewBlocks:
    """A worker extension without methods. vLLM imports it before it loads the model."""


gpu_worker.measure_kv_cache_blocks = lambda *args, **kwargs: min(
    _measure(*args, **kwargs), int(os.environ[MOST_BLOCKS])
)
