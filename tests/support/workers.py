"""A stand-in for vLLM's worker around a tiny torch module, for engines that have no model."""

from types import SimpleNamespace

import torch
from torch import nn
from vllm.lora.lora_model import LoRAModel
from vllm.lora.lora_weights import LoRALayerWeights

WIDTH = 8
ADAPTER_RANK = 2


def drawn(seed: int, *shape: int) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


class Layer(nn.Module):
    def __init__(self, seed: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(drawn(seed, WIDTH, WIDTH), requires_grad=False)
        self.register_buffer("scale", torch.ones(()))
        self.eps = 1e-6


class Adapters:
    """What kvledger reads of vLLM's `LoRAModelManager`. No adapter is in a slot."""

    def __init__(self) -> None:
        self.held: dict[int, LoRAModel] = {}
        self.lora_index_to_id: list[int | None] = []
        self.modules: dict[str, nn.Module] = {}

    def list_adapters(self) -> dict[int, LoRAModel]:
        return dict(self.held)


class Model(nn.Module):
    def __init__(self, rank: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList(Layer(2 * rank + index) for index in range(2))
        self.lora_manager = Adapters()


class Worker:
    """Workers of the same rank start with equal weights. Tests write to `model.layers[i].weight`."""

    def __init__(self, rank: int = 0) -> None:
        self.rank = rank
        self.model = Model(rank)
        self.draft: nn.Module | None = None
        self.parallel_config = SimpleNamespace(enable_eplb=False, data_parallel_size=1)
        self.model_config = SimpleNamespace(is_moe=False)

    def get_model(self) -> nn.Module:
        return self.model

    def get_draft_model(self) -> nn.Module | None:
        return self.draft

    def put_adapter(self, number: int, seed: int) -> None:
        """Adds or replaces an adapter. Its content depends on the seed and the rank, and not on the number."""
        halves = drawn(1000 * seed + self.rank, 2, ADAPTER_RANK, WIDTH)
        weights = LoRALayerWeights("layers.0", ADAPTER_RANK, ADAPTER_RANK, halves[0], halves[1].T)
        self.model.lora_manager.held[number] = LoRAModel(number, ADAPTER_RANK, {"layers.0": weights})

    def drop_adapter(self, number: int) -> None:
        self.model.lora_manager.held.pop(number, None)

    def pack(self) -> None:
        """Makes the weights unreadable. As in vLLM on a CPU, a layer then computes with its own copy."""
        layer = self.model.layers[0]
        packed = layer.weight.clone()
        layer.cpu_linear = lambda x, _weight, bias: nn.functional.linear(x, packed, bias)
