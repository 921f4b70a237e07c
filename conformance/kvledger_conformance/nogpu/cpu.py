"""From 0.34 on, vLLM needs triton-cpu on x86, which PyPI lacks. This platform takes the path of other CPUs instead."""

import importlib
from typing import Any
from unittest import mock

from vllm.platforms.cpu import CpuPlatform
from vllm.version import __version_tuple__


class NoTritonCpuPlatform(CpuPlatform):  # type: ignore[misc]  # mypy does not follow vLLM
    @classmethod
    def check_and_update_config(cls, vllm_config: Any) -> None:
        with mock.patch("vllm.triton_utils.HAS_TRITON", True):
            super().check_and_update_config(vllm_config)

    @classmethod
    def uses_standalone_cpu_model_runner(cls) -> bool:
        return True

    @classmethod
    def import_kernels(cls) -> None:
        super().import_kernels()
        importlib.import_module(f"{__package__}.operators")

    @classmethod
    def register_triton_kernel_overrides(cls) -> None:
        super().register_triton_kernel_overrides()
        if __version_tuple__[:2] >= (0, 36):
            cls.import_kernels()
            importlib.import_module(f"{__package__}.mamba")
