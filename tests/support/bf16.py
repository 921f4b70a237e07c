"""bf16 values that are distributed like real KV."""

import numpy as np


def like_kv(shape, seed=0):
    """As 16-bit words. Each channel has its own scale, and keys are larger than values."""
    rng = np.random.default_rng(seed)
    scales = 2 ** rng.normal(0, 0.4, shape[-1]) * np.where(np.arange(shape[-1]) < shape[-1] // 2, 2.0, 0.3)
    return ((rng.standard_normal(shape) * scales).astype("<f4").view("<u4") >> 16).astype("<u2")
