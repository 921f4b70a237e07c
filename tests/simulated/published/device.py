"""A simulated H200, on which the CPU build of vLLM 0.35 or later runs its CUDA model code far enough to build a model.

Tensors lie on torch's meta device, and kernels are stand-ins. The simulation changes torch and vLLM for good,
so it needs a process of its own.
"""

import contextlib
import importlib.abc
import importlib.machinery
import sys
import types
from unittest import mock

import torch
from torch import library

KERNEL_PACKAGES = [
    "cuda",
    "cutlass",
    "deep_gemm",
    "quack",
    "tilelang",
    "tokenspeed_mla",
    "torchvision",
    "vllm._C_stable_libtorch",
    "vllm._flashkda_C",
    "vllm._flashmla_C",
    "vllm._flashmla_extension_C",
    "vllm._moe_C_stable_libtorch",
    "vllm.models.kimi_k3.nvidia.ops.latent_moe_tail",
    "vllm.third_party.deep_gemm",
    "vllm.third_party.flashmla",
    "vllm.vllm_flash_attn._vllm_fa2_C",
    "vllm.vllm_flash_attn._vllm_fa3_C",
    "vllm.vllm_flash_attn.cute",
]
"""Packages that vLLM's CUDA code imports, and that an installation for CPUs lacks."""
CAPABILITIES = {"A100": (8, 0), "H200": (9, 0), "B200": (10, 0)}
MEMORY_BYTES = 141 << 30
MULTIPROCESSORS = 132
PROPERTIES = types.SimpleNamespace(name="NVIDIA H200", major=9, minor=0, multi_processor_count=MULTIPROCESSORS)


class StandIn(type):
    """A class that kernel code can call, derive from, index, and use as a decorator."""

    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return stand_in(name)

    def __call__(cls, *arguments, **_):
        decorates = len(arguments) == 1 and isinstance(arguments[0], types.FunctionType)
        return arguments[0] if decorates else cls

    def __getitem__(cls, _):
        return cls

    def __iter__(cls):
        return iter(())


def stand_in(name):
    return StandIn(name, (), {})


class KernelImporter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports each module of `KERNEL_PACKAGES` as a module in which every name is a stand-in."""

    def find_spec(self, name, path=None, target=None):
        if any(name == package or name.startswith(f"{package}.") for package in KERNEL_PACKAGES):
            return importlib.machinery.ModuleSpec(name, self, is_package=True)
        return None

    def exec_module(self, module):
        names = stand_in(module.__name__)
        module.__getattr__ = lambda name: getattr(names, name)


class CudaAsMeta(torch.overrides.TorchFunctionMode):
    """Inside this mode, a tensor that is asked for on the GPU is made on the meta device."""

    def __torch_function__(self, function, _types, arguments=(), options=None):
        options = dict(options or {})
        if str(options.get("device", "")).startswith(("cuda", "0")):
            options["device"] = "meta"
        return function(*arguments, **options)


def simulate_h200():
    """Call this before anything imports vLLM's layers: they choose their code by the platform when they are imported."""
    from transformers.utils import is_torchvision_available

    # Both remember what they find, and must not find the stand-ins.
    is_torchvision_available()
    import vllm.platforms

    sys.meta_path.insert(0, KernelImporter())
    vllm.platforms._current_platform = _platform()
    _replace_cuda_calls()
    _replace_kernels()


def become(device):
    """The H200 turns into another GPU. Modules that vLLM has imported before keep what they chose at that time."""
    PROPERTIES.name = f"NVIDIA {device}"
    PROPERTIES.major, PROPERTIES.minor = CAPABILITIES[device]


def install_flashinfer():
    from vllm.utils import flashinfer

    KERNEL_PACKAGES.append("flashinfer")
    flashinfer.has_flashinfer_cubin = flashinfer.has_nvidia_artifactory = _returning(True)
    for name, function in vars(flashinfer).items():
        if name.startswith(("has_", "supports_")) and hasattr(function, "cache_clear"):
            function.cache_clear()

    from vllm.v1.attention.backends import flashinfer as backend

    backend._get_multi_ctas_kv_counter_buffer = _returning(None)


def _capability(*_, **__):
    from vllm.platforms.interface import DeviceCapability

    return DeviceCapability(PROPERTIES.major, PROPERTIES.minor)


def _returning(value):
    return lambda *_, **__: value


def _platform():
    from vllm.platforms.cuda import NonNvmlCudaPlatform

    class SimulatedH200(NonNvmlCudaPlatform):
        dist_backend = "gloo"
        device_type = "meta"
        current_device = staticmethod(_returning("meta"))
        device_count = staticmethod(_returning(16))
        get_device_capability = staticmethod(_capability)
        get_device_name = staticmethod(lambda *_, **__: PROPERTIES.name)
        get_device_total_memory = staticmethod(_returning(MEMORY_BYTES))
        num_compute_units = staticmethod(_returning(MULTIPROCESSORS))
        is_arch_support_pdl = staticmethod(_returning(False))
        is_integrated_gpu = staticmethod(_returning(False))
        is_pin_memory_available = staticmethod(_returning(False))

    return SimulatedH200()


def _replace_cuda_calls():
    torch.cuda.get_device_properties = _returning(PROPERTIES)
    torch.cuda.get_device_capability = lambda *_, **__: (PROPERTIES.major, PROPERTIES.minor)
    torch.cuda.current_device = torch.accelerator.current_device_index = _returning(0)
    torch.accelerator.device_index = _returning(contextlib.nullcontext())
    torch.cuda.Stream = torch.Stream = stand_in("Stream")
    torch.cuda.Event = torch.Event = stand_in("Event")
    torch.cuda.current_stream = torch.cuda.set_stream = _returning(mock.MagicMock())
    torch.cuda.synchronize = torch.accelerator.synchronize = _returning(None)
    torch.cuda.is_current_stream_capturing = _returning(False)


def _replace_kernels():
    """Replaces what the models call while they are imported or built."""
    for kernels in ("_C", "_C_cache_ops", "_moe_C"):
        setattr(torch.ops, kernels, mock.MagicMock())
    torch.ops._flashkda_C = mock.MagicMock(get_workspace_size=_returning(1024))
    library.register_fake = _returning(lambda function: function)

    from vllm.triton_utils import triton

    def tuning(kwargs=None, **options):
        return types.SimpleNamespace(kwargs=kwargs, **{"num_stages": 1, "num_warps": 4, **options})

    triton.Config = tuning

    from vllm.model_executor.layers.attention import mla_attention
    from vllm.v1.attention.ops import cp_common
    from vllm.v1.worker import workspace

    def buffers(*specs):
        return [torch.empty(shape, dtype=dtype, device="meta") for shape, dtype in specs]

    workspace._manager = mock.MagicMock(get_simultaneous=buffers)
    cp_common.symm_mem_available = False  # the simulated ranks share no memory
    mla_attention.allocate_shardq_buffers = mock.MagicMock()
    sys.modules["vllm.models.deepseek_v41.nvidia.specialized_decode.ampere.mhc"] = mock.MagicMock(MAX_ROWS=mock.ANY)
