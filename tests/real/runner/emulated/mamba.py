"""Gives Mamba-2 layers the Triton kernels that update their states on a GPU.

The kernels for CPUs are much faster here, but with draft tokens their answers differ between engines, even without a hit.
"""

import importlib.util
from unittest import mock

from vllm.platforms import current_platform

_OPERATORS = "vllm.model_executor.layers.mamba.ops"


def _as_on_a_gpu(name):
    """A second copy of a module, whose import replaces its kernels on a CPU."""
    spec = importlib.util.find_spec(f"{_OPERATORS}.{name}")
    module = importlib.util.module_from_spec(spec)
    with mock.patch.object(type(current_platform), "is_cpu", return_value=False):
        spec.loader.exec_module(module)
    return module


def use_triton():
    from vllm.model_executor.layers.mamba import mamba_mixer2
    from vllm.model_executor.layers.mamba.ops import mamba_ssm, ssu_dispatch

    convolution = _as_on_a_gpu("causal_conv1d")
    mamba_mixer2.causal_conv1d_fn = convolution.causal_conv1d_fn
    mamba_mixer2.causal_conv1d_update = convolution.causal_conv1d_update
    mamba_ssm.selective_state_update = _as_on_a_gpu("mamba_ssm").selective_state_update
    ssu_dispatch._BACKEND_REGISTRY[ssu_dispatch.MambaBackendEnum.CPU] = ssu_dispatch.TritonSSUBackend
