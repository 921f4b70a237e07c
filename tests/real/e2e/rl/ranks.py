"""What runs in the ranks: a trainer's worker extension, and a simulated sleep. Only ranks import this module."""

import ctypes
import mmap
from collections.abc import Iterable, Sequence
from typing import Any
from unittest import mock

import torch
from safetensors.torch import load_file
from vllm.config import set_current_vllm_config
from vllm.lora.lora_model import LoRAModel
from vllm.lora.peft_helper import PEFTHelper
from vllm.lora.request import LoRARequest
from vllm.model_executor.model_loader.reload import finalize_layerwise_reload, initialize_layerwise_reload
from vllm.model_executor.model_loader.utils import process_weights_after_loading
from vllm.v1.worker.cpu_worker import CPUWorker

import tests.support.unpacked  # noqa: F401
from tests.real.e2e.rl.weights import ADAPTER_CONFIG, ADAPTER_FILE

TAGS = ("weights", "kv_cache")
NO_ACCESS = 0


def protect(tensors: Iterable[torch.Tensor], access: int) -> None:
    """Set the access to the pages that lie wholly within these tensors."""
    mprotect = ctypes.CDLL(None, use_errno=True).mprotect
    for tensor in tensors:
        storage = tensor.untyped_storage()
        gap = -storage.data_ptr() % mmap.PAGESIZE
        size = (storage.nbytes() - gap) // mmap.PAGESIZE * mmap.PAGESIZE
        if size > 0 and mprotect(ctypes.c_void_p(storage.data_ptr() + gap), ctypes.c_size_t(size), access):
            raise OSError(ctypes.get_errno(), "mprotect has failed")


class SleepingWorker(CPUWorker):
    """vLLM's CPU worker ignores a sleep. This worker dies if somebody touches its sleeping memory, as a GPU's worker does."""

    def sleep(self, level: int = 1) -> None:
        if level == 2:
            for weight in self._tensors_of("weights"):
                weight.data.normal_()
        for tag in TAGS:
            protect(self._tensors_of(tag), NO_ACCESS)

    def wake_up(self, tags: Sequence[str] | None = None) -> None:
        for tag in tags or TAGS:
            protect(self._tensors_of(tag), mmap.PROT_READ | mmap.PROT_WRITE)

    def _tensors_of(self, tag: str) -> Iterable[torch.Tensor]:
        return self.get_model().parameters() if tag == "weights" else self.model_runner.kv_caches


class Trainer:
    """The kinds of methods that the frameworks add to a worker. Tensors come from files, in place of NCCL or CUDA's IPC."""

    def probe(self) -> None:
        """A liveness probe does nothing."""

    def report_device(self: Any) -> str:
        return str(self.device)

    def wrap_logits(self: Any) -> None:
        model = self.get_model()
        compute = model.compute_logits
        model.compute_logits = lambda *arguments, **options: compute(*arguments, **options).clone()

    def steer(self: Any, strength: float) -> None:
        """Changes the KV, but no tensor and no `forward`."""
        method = self.get_model().model.layers[0].mlp.down_proj.quant_method
        apply = method.apply
        method.apply = lambda *arguments, **options: apply(*arguments, **options) + strength

    def receive(self: Any, file: str) -> None:
        self.get_model().load_weights(load_file(file).items())
        with set_current_vllm_config(self.vllm_config):
            process_weights_after_loading(self.get_model(), self.model_config, self.device)

    def receive_by_layers(self, file: str) -> None:
        self.begin_layers()
        self.receive_half(file, 0)
        self.receive_half(file, 1)
        self.end_layers()

    def begin_layers(self: Any) -> None:
        with set_current_vllm_config(self.vllm_config):
            initialize_layerwise_reload(self.get_model())

    def receive_half(self: Any, file: str, half: int) -> None:
        tensors = sorted(load_file(file).items())
        middle = len(tensors) // 2
        with set_current_vllm_config(self.vllm_config):
            self.get_model().load_weights(tensors[middle:] if half else tensors[:middle])

    def end_layers(self: Any) -> None:
        with set_current_vllm_config(self.vllm_config):
            finalize_layerwise_reload(self.get_model(), self.model_config)

    def fail_halfway(self: Any, file: str, failing_ranks: list[int]) -> None:
        self.receive_half(file, 0)
        if self.rank in failing_ranks:
            raise ConnectionError("the trainer has gone")
        self.receive_half(file, 1)

    def release_memory(self: Any) -> None:
        """The executor does not learn of this sleep."""
        self.sleep(level=2)

    def restore_memory(self: Any, tag: str) -> None:
        self.wake_up([tag])

    def receive_adapter(self: Any, folder: str, request: dict[str, Any]) -> None:
        """vLLM loads adapters only from files, so a framework must replace the loader."""
        number = request["lora_int_id"]
        tensors = load_file(f"{folder}/{ADAPTER_FILE}")
        config = PEFTHelper.from_dict(ADAPTER_CONFIG)
        adapter = LoRAModel.from_lora_tensors(number, tensors, config, device="cpu", dtype=self.lora_config.lora_dtype)
        self.remove_lora(number)
        with mock.patch.object(self.model_runner.lora_manager, "_load_adapter", return_value=adapter):
            self.add_lora(LoRARequest(**request))
