"""The layers compute with vLLM's CPU kernels. All else is configured as on CUDA, which keeps async scheduling on."""

import os

from nogpu_vllm.cpu import NoTritonCpuPlatform
from vllm.platforms.interface import Platform


class EmulatedGpuPlatform(NoTritonCpuPlatform):
    update_block_size_for_backend = vars(Platform)["update_block_size_for_backend"]

    @classmethod
    def check_and_update_config(cls, vllm_config):
        parallel, cache = vllm_config.parallel_config, vllm_config.cache_config
        parallel.worker_cls = "tests.real.runner.emulated.worker.Worker"
        parallel.disable_custom_all_reduce = True
        os.environ["LOCAL_WORLD_SIZE"] = str(parallel.world_size)  # for the CPU's collectives
        has_fixed_size = cache.kv_cache_memory_bytes is not None or cache.num_gpu_blocks_override is not None
        if cache.enable_extensible_kv_cache is None:
            cache.enable_extensible_kv_cache = not has_fixed_size
        cache._extensible_kv_cache_resolved = True  # vLLM would refuse it, because this is no CUDA platform

    @classmethod
    def uses_standalone_cpu_model_runner(cls):
        return False

    @classmethod
    def get_attn_backend_cls(cls, selected_backend, attn_selector_config, num_heads=None):
        from vllm.v1.attention.backends.registry import AttentionBackendEnum as Backends

        return (Backends.TRITON_MLA if attn_selector_config.use_mla else Backends.TRITON_ATTN).get_path()

    @classmethod
    def get_current_memory_usage(cls, device=None):
        return 0
