"""How long a rank takes to read its weights: measured on the CPU against vLLM's checksums, and calculated for a GPU.

kvledger and vLLM's `compute_tensor_digests` take turns on the same tensors, which have the shapes of Qwen3-0.6B in
bfloat16. A typical figure is the median of seven rounds. The time for 20 GB is calculated in proportion.

No GPU has run this code. For the GPU's figures, the device's code runs on tensors without memory, which have the shapes
of Qwen3-8B. The benchmark counts the kernels, and the bytes that they read and write. It assumes 20 µs for each launch,
and kernels that reach half of the memory's bandwidth, and adds both times although they overlap. It leaves out the keys
of 1 MiB, which fit into the GPU's cache, and the host's search for the tensors.
"""

import statistics
import time
from types import SimpleNamespace
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from transformers import AutoConfig, AutoModelForCausalLM
from vllm.model_executor.model_loader.weight_checksum import compute_tensor_digests

from bench.harness import IN_TREE, KVLEDGER, Findings, Options, alternating
from kvledger.identity.rank_weights import read_weights
from kvledger.identity.tensor_digest import digests_of

QWEN3 = {"vocab_size": 151_936, "num_key_value_heads": 8, "head_dim": 128}
QWEN3_06B = QWEN3 | {
    "hidden_size": 1024,
    "intermediate_size": 3072,
    "num_hidden_layers": 28,
    "num_attention_heads": 16,
    "tie_word_embeddings": True,
}
QWEN3_8B = QWEN3 | {
    "hidden_size": 4096,
    "intermediate_size": 12_288,
    "num_hidden_layers": 36,
    "num_attention_heads": 32,
}
QUICK = {"num_hidden_layers": 1, "vocab_size": 1024}
RANK_GB = 20
LAUNCH_S = 20e-6
BANDWIDTHS_GB_S = (1000, 3000)
REACHED = 0.5
"""The assumed share of the memory's bandwidth that torch's general kernels reach."""


def run(options: Options) -> Findings:
    smaller = QUICK if options.quick else {}
    seconds = _seconds_per_gb(_model(QWEN3_06B | smaller), options.repetitions(7, 1))
    passes, launches = _device_work(_model(QWEN3_8B | smaller))
    notes = {"weights": {"seconds_per_gb": seconds, "device_passes": passes, "device_launches_per_gb": launches}}
    return Findings(tables=[_cpu_table(seconds), _gpu_table(passes, launches)], notes=notes)


def _model(sizes: dict[str, int]) -> Any:
    loader: Any = AutoModelForCausalLM
    with torch.device("meta"):
        return loader.from_config(AutoConfig.for_model("qwen3", **sizes), dtype=torch.bfloat16)


def _seconds_per_gb(model: Any, rounds: int) -> dict[str, list[float]]:
    model.to_empty(device="cpu")
    model.tie_weights()
    for parameter in model.parameters():
        parameter.data.fill_(0.5)  # unwritten pages would all be one page of zeros
    worker = SimpleNamespace(
        get_model=lambda: model,
        get_draft_model=lambda: None,
        parallel_config=SimpleNamespace(enable_eplb=False),
        model_config=SimpleNamespace(is_moe=False),
    )
    first = read_weights(worker)
    if first.unreadable:
        raise RuntimeError(f"the weights cannot be read: {first.unreadable}")
    seconds: dict[str, list[float]] = {KVLEDGER: [], IN_TREE: []}
    for order in alternating(rounds):
        for side in order:
            begin = time.perf_counter()
            if side == KVLEDGER:
                read_weights(worker)
            else:
                compute_tensor_digests(model)
            seconds[side].append((time.perf_counter() - begin) / first.size * 1e9)
    return seconds


class _Kernels(TorchDispatchMode):  # type: ignore[misc]  # mypy does not follow torch
    """Counts the operations on tensors without memory, and their bytes."""

    launches = 0
    moved = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.name() == "aten::_to_copy" and args[0].is_meta:  # the sums go to the host
            return torch.zeros(args[0].shape, dtype=args[0].dtype)
        result = func(*args, **kwargs or {})
        if not func.is_view and result.is_meta:
            self.launches += 1
            self.moved += sum(tensor.nbytes for tensor in tree_leaves((args[0], result)))  # the keys come second
        return result


def _device_work(model: Any) -> tuple[float, float]:
    """The bytes moved for each byte of weights, and the launches for each GB."""
    sizes = [parameter.numel() for parameter in model.parameters()]
    # Without memory, each parameter has address 0, and parameters of one size would be read once, as aliases.
    tensors = torch.empty(sum(sizes), dtype=model.dtype, device="meta").split(sizes)
    size = sum(tensor.nbytes for tensor in tensors)
    with _Kernels() as kernels:
        digests_of(tensors, as_on_device=True)
    return kernels.moved / size, kernels.launches / size * 1e9


def _cpu_table(seconds: dict[str, list[float]]) -> str:
    lines = [
        f"| on this CPU, typical (worst) | s per GB | ratio to vLLM | s for {RANK_GB} GB, calculated |",
        "| --- | ---: | ---: | ---: |",
    ]
    for side, name in ((KVLEDGER, "kvledger"), (IN_TREE, "vLLM's `compute_tensor_digests`")):
        typical = statistics.median(seconds[side])
        worst = max(seconds[side])
        ratio = typical / statistics.median(seconds[IN_TREE])
        worst_ratio = max(own / vllm for own, vllm in zip(seconds[side], seconds[IN_TREE], strict=True))
        rank = f"{RANK_GB * typical:.1f} ({RANK_GB * worst:.1f})"
        lines.append(f"| {name} | {typical:.3f} ({worst:.3f}) | {ratio:.2f} ({worst_ratio:.2f}) | {rank} |")
    return "\n".join(lines)


def _gpu_table(passes: float, launches: float) -> str:
    lines = [
        f"| on a GPU, calculated | passes over memory | launches per GB | s per GB | s for {RANK_GB} GB |",
        "| --- | ---: | ---: | ---: | ---: |",
    ]
    for bandwidth in BANDWIDTHS_GB_S:
        seconds = passes / (REACHED * bandwidth) + launches * LAUNCH_S
        lines.append(
            f"| {bandwidth:,} GB/s | {passes:.1f} | {launches:.0f} | {seconds:.3f} | {RANK_GB * seconds:.2f} |"
        )
    return "\n".join(lines)
