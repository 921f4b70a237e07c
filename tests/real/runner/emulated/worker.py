"""vLLM's GPU worker on the emulated device. The import changes PyTorch, Triton and vLLM for the whole process."""

import os

import vllm.v1.worker.cpu.shm  # noqa: F401 - vLLM's own stand-ins for streams, events and page-locked memory

# isort: split
import torch
from vllm.v1.sample.ops import topk_topp_sampler
from vllm.v1.worker import gpu_worker

import tests.support.unpacked  # noqa: F401 - the weights stay readable, as on a GPU
from tests.real.runner.emulated import attention, interpreter, mamba, memory
from tests.real.runner.emulated.install import TRITON_ATTENTION

memory.emulate()
interpreter.emulate()
torch.accelerator.current_device_index = lambda: 0
torch.cuda.get_device_capability = lambda *_: (9, 0)
torch.cuda.is_current_stream_capturing = lambda: False
topk_topp_sampler.apply_top_k_top_p_cpu = topk_topp_sampler.apply_top_k_top_p_pytorch
# The warm-ups compile and tune kernels, and measure a step's peak memory.
gpu_worker.kernel_warmup = gpu_worker.warmup_kernels = gpu_worker.run_kv_cache_sizing_warmup = lambda *_: None


class Worker(gpu_worker.Worker):
    def init_device(self):
        """vLLM's method refuses each device but CUDA."""
        from kvledger.worker.memory import layout

        layout.HOST_DEVICES = ()  # kvledger then copies as it does on a GPU
        if not os.environ.get(TRITON_ATTENTION):
            attention.emulate()
        if self.speculative_config and self.model_config.is_hybrid:
            mamba.use_triton()
        self.device = torch.device("cpu")
        address = self.distributed_init_method
        os.environ["VLLM_DIST_IDENT"] = os.path.basename(address).rpartition(":")[2]  # for the CPU's collectives
        gpu_worker.init_worker_distributed_environment(self.vllm_config, self.rank, address, self.local_rank, "gloo")
        gpu_worker.set_random_seed(self.model_config.seed)
        gpu_worker.freeze_gc_heap()
        self.init_snapshot = gpu_worker.MemorySnapshot(device=self.device)
        self.init_free_memory = self.init_snapshot.free_memory
        self.requested_memory = self._resolve_requested_memory()
        self._init_workspace_and_model_runner()
