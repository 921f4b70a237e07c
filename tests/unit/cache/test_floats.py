"""Which of vLLM's specs promise plain, written floats. `tests/simulated/published` asks the same of each published model."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from vllm.platforms import current_platform
from vllm.utils.torch_utils import STR_DTYPE_TO_TORCH_DTYPE
from vllm.v1.attention.backends.registry import MambaAttentionBackendEnum
from vllm.v1.kv_cache_interface import AttentionSpec, MambaSpec, MLAAttentionSpec, get_kv_quant_mode

from kvledger.cache.floats import Floats, floats_of, plain_floats
from kvledger_conformance.engine.compat import make_group

CELL = {"block_size": 16, "num_kv_heads": 1, "head_size": 64, "dtype": torch.bfloat16}
CONVOLUTION, RECURRENCE = torch.empty(3, 10, dtype=torch.bfloat16), torch.empty(2, 4, 4)


def state(*parts, **more):
    shapes, dtypes = zip(*((tuple(part.shape), part.dtype) for part in parts), strict=True)
    return MambaSpec(block_size=16, shapes=shapes, dtypes=dtypes, **more)


def of_type(name):
    return AttentionSpec(**CELL | {"dtype": STR_DTYPE_TO_TORCH_DTYPE[name], "kv_quant_mode": get_kv_quant_mode(name)})


UNCHECKED = {
    "an indexer": MLAAttentionSpec(**CELL),
    "a convolution in a window": AttentionSpec(**CELL, head_size_v=0),
    "padded heads": AttentionSpec(**CELL, state_content_bytes=512),
    "compressed tokens": AttentionSpec(**CELL, tokens_per_state=4),
    "DeepSeek V4": MLAAttentionSpec(**CELL, cache_dtype_str="auto", model_version="deepseek_v4"),
    "a scale for each token": of_type("fp8_per_token_head"),
    "nvfp4": of_type("nvfp4"),
    "an unknown class": type("NewSpec", (AttentionSpec,), {})(**CELL),
    "a short convolution": state(CONVOLUTION, mamba_type=MambaAttentionBackendEnum.SHORT_CONV),
    "a state with rings": state(CONVOLUTION, RECURRENCE, RECURRENCE),
}


@pytest.mark.parametrize("spec", UNCHECKED.values(), ids=UNCHECKED)
def test_what_can_hold_any_bits_is_not_checked(spec):
    with mock.patch.object(current_platform, "is_cuda", return_value=True):
        assert floats_of(spec) is None


@pytest.mark.parametrize("is_cuda", [True, False])
def test_fp8_is_checked_only_where_its_nan_is_known(is_cuda):
    with mock.patch.object(current_platform, "is_cuda", return_value=is_cuda):
        assert floats_of(of_type("fp8")) == (Floats(torch.float8_e4m3fn) if is_cuda else None)


def test_a_state_is_checked_without_its_convolution_and_padding():
    place = range(CONVOLUTION.nbytes, CONVOLUTION.nbytes + RECURRENCE.nbytes)
    assert floats_of(state(CONVOLUTION, RECURRENCE, page_size_padded=1024)) == Floats(torch.float32, place)


@pytest.mark.parametrize("draft", ["model.layers.12.attn", "mtp.layers.0.attn", "draft_model.layers.0.attn", "head"])
def test_a_draft_that_the_runner_has_not_marked_is_left_out(draft):
    own = [f"model.layers.{number}.attn" for number in range(12)]
    config = mock.Mock()
    config.compilation_config.static_forward_context = dict.fromkeys([*own, draft])
    config.model_config.get_total_num_hidden_layers.return_value = len(own)
    cache = SimpleNamespace(kv_cache_groups=[make_group(sorted([*own, draft]), None, **CELL)])
    assert list(plain_floats(config, cache)) == own
