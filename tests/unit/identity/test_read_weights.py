"""What a reading of a rank covers, and when the rank refuses it. tests/real/e2e/test_rank_weights.py has real models."""

import dataclasses
import functools
import pickle
from types import MethodType, SimpleNamespace

import pytest
import torch
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor
from vllm.device_allocator import AllocationData
from vllm.device_allocator.cumem import CuMemAllocator
from vllm.model_executor import parameter
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.utils import dispatch_cpu_unquantized_gemm
from vllm.model_executor.offloader import PrefetchOffloader, base

from kvledger.identity import rank_weights
from kvledger.identity.rank_weights import Reading, read_adapters, read_weights
from tests.support.workers import Layer, Worker


@pytest.fixture
def worker():
    return Worker()


@pytest.fixture
def layer(worker):
    return worker.model.layers[0]


@pytest.fixture
def refusal(worker, monkeypatch):
    """Returns why the worker is unreadable, and fails if a byte is read."""
    monkeypatch.setattr(rank_weights, "digests_of", lambda _: pytest.fail("bytes were read"))
    return lambda: read_weights(worker).unreadable


@pytest.fixture
def obstacle(worker):
    """Returns why a part of the worker is unreadable, and fails if that hides a change of its second layer."""

    def read_around_a_change():
        before = read_weights(worker)
        worker.model.layers[1].weight.neg_()
        assert read_weights(worker).parameters != before.parameters
        return before.unreadable

    return read_around_a_change


@pytest.fixture
def put_to_sleep(monkeypatch):
    """vLLM's allocator says that the tensor's memory is unmapped."""
    monkeypatch.setattr(CuMemAllocator, "instance", CuMemAllocator())

    def put_to_sleep(tensor, tag):
        handle = (0, tensor.nbytes, tensor.data_ptr(), 0)
        CuMemAllocator.instance.pointer_to_data[tensor.data_ptr()] = AllocationData(handle, tag, is_asleep=True)

    return put_to_sleep


def changed_by(worker, change):
    before = read_weights(worker)._replace(adapters=read_adapters(worker).adapters)
    change()
    after = read_weights(worker)._replace(adapters=read_adapters(worker).adapters)
    assert before.unreadable == after.unreadable == ""
    return [name for name in ("parameters", "others", "adapters") if getattr(before, name) != getattr(after, name)]


def test_equal_ranks_read_alike(worker):
    reading = pickle.loads(pickle.dumps(read_weights(worker)))
    assert reading == read_weights(Worker())
    assert reading.parameters != read_weights(Worker(rank=1)).parameters
    assert reading.size == sum(tensor.nbytes for tensor in worker.model.state_dict().values())


def test_swapped_layers_count(worker):
    swapped = worker.model.layers[::-1]
    assert changed_by(worker, lambda: setattr(worker.model, "layers", swapped)) == ["parameters"]


def test_the_places_of_a_shared_module_count(worker, layer):
    worker.model.last = layer
    assert changed_by(worker, lambda: setattr(worker.model, "last", worker.model.layers[1])) == ["others"]


def test_the_draft_counts(worker):
    worker.draft = Layer(5)
    assert changed_by(worker, worker.draft.weight.neg_) == ["parameters"]
    assert changed_by(worker, worker.draft.scale.neg_) == ["others"]


def test_the_inner_tensors_of_parameters_count(worker, layer, monkeypatch):
    monkeypatch.setattr(parameter, "get_tensor_model_parallel_rank", lambda: 0)
    monkeypatch.setattr(parameter, "get_tensor_model_parallel_world_size", lambda: 1)
    layer.shared = parameter.SharedWeightParameter(weight_loader=None)
    layer.shared.partitions[0] = torch.ones(2)
    layer.wrapped = nn.Parameter(TwoTensor(torch.ones(2), torch.ones(2)), requires_grad=False)
    layer.weight.quant_state = {0: torch.ones(2)}
    assert "parameters" in changed_by(worker, layer.shared.partitions[0].neg_)
    assert "parameters" in changed_by(worker, layer.wrapped.b.neg_)
    assert changed_by(worker, layer.weight.quant_state[0].neg_) == ["others"]


@dataclasses.dataclass(slots=True)
class Method:
    scales: object


def hidden_module(tensor):
    return [nn.ParameterList([tensor])]


@pytest.mark.parametrize(
    "holder", [lambda t: t, lambda t: [(None, {3: t})], lambda t: Method(SimpleNamespace(data=t)), hidden_module]
)
def test_an_unknown_tensor_counts_wherever_it_is_kept(worker, layer, holder):
    tensor = torch.ones(3)
    layer.unknown_buffer = holder(tensor)
    layer.back = Method(layer)
    assert changed_by(worker, tensor.neg_) == ["others"]


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("eps", 1e-6, 1e-5),
        ("strength", 1.0, 2.0),
        ("top_k", 2, 4),
        ("sliding_window", (7, 0), (9, 0)),
        ("act", nn.ReLU(), nn.SiLU()),
    ],
)
def test_numbers_and_modules_count(worker, layer, name, old, new):
    setattr(layer, name, old)
    assert changed_by(worker, lambda: setattr(layer, name, new)) == ["others"]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *((name, torch.ones(2)) for name in ("kv_cache", "workspace", "topk_indices_buffer", "lora_a_stacked")),
        ("bmm1_scale", 0.5),
        ("dp_rank", 1),
        ("device", torch.device("cuda", 3)),
        ("compute_logits", lambda: None),
        ("placeholder", torch.ones(2, device="meta")),
    ],
)
def test_scratch_and_the_place_of_a_replica_do_not_count(worker, layer, name, value):
    assert changed_by(worker, lambda: setattr(layer, name, value)) == []


def test_the_order_of_attributes_does_not_count(worker, layer):
    """vLLM's reload registers the parameters anew."""
    layer.bias = nn.Parameter(torch.ones(2))
    assert changed_by(worker, lambda: layer.register_parameter("weight", layer._parameters.pop("weight"))) == []


def test_the_kv_cache_is_not_read_under_another_name(worker, layer, put_to_sleep):
    cache = torch.ones(8)
    layer.kv_cache = (cache[:2],)
    worker.model.rows = cache[4:]
    worker.model.state = torch.ones(8)
    put_to_sleep(worker.model.state, "kv_cache")
    assert read_weights(worker) == read_weights(Worker())


def test_a_patched_class_counts_and_stays_readable(worker, monkeypatch):
    monkeypatch.setattr(Layer, "forward", lambda _, x: x + 1)
    assert changed_by(worker, lambda: monkeypatch.setattr(Layer, "forward", lambda _, x: x + 1)) == []
    assert changed_by(worker, lambda: monkeypatch.setattr(Layer, "forward", lambda _, x: x + 2)) == ["others"]


def steer(*_):
    pass


@pytest.mark.parametrize(
    "register",
    [
        lambda layer: layer.register_forward_hook(steer),
        lambda layer: layer.register_forward_pre_hook(functools.partial(steer, 1)),
        lambda layer: layer.register_forward_hook(torch.no_grad()(steer)),
        lambda layer: layer.register_forward_hook(functools.wraps(nn.Linear.forward)(lambda: None)),
        lambda _: nn.modules.module.register_module_forward_hook(steer),
    ],
)
def test_a_foreign_hook_is_unreadable(layer, obstacle, register):
    with register(layer):
        assert f"code of {__name__} hooks" in obstacle()


def test_a_hook_of_vllm_does_not_count(worker, layer):
    assert changed_by(worker, lambda: layer.register_forward_hook(base.get_offloader)) == []


def test_a_replaced_forward_is_unreadable_until_it_is_put_back(worker, layer):
    original = layer.forward
    layer.forward = MethodType(steer, layer)
    assert "replaces the forward of model.layers.0" in read_weights(worker).unreadable
    layer.forward = original
    assert read_weights(worker) == read_weights(Worker())


@pytest.mark.parametrize("remove_weight", [True, False])
def test_packed_weights_are_unreadable(layer, obstacle, remove_weight):
    dispatch_cpu_unquantized_gemm(layer, remove_weight)
    assert obstacle() == "vLLM has packed model.layers.0 for the CPU"


def test_the_handler_of_a_quantised_kernel_is_unreadable(layer, obstacle):
    dispatch_cpu_unquantized_gemm(layer, remove_weight=False)
    layer.quant_method = Method([cell.cell_contents for cell in vars(layer).pop("cpu_linear").__closure__])
    assert "vLLM has packed model.layers.0.quant_method" in obstacle()


@pytest.mark.parametrize(
    "take",
    [
        lambda layer: setattr(layer, "weight", nn.Parameter(layer.weight.to("meta"))),
        lambda layer: setattr(layer, "scale", layer.scale.to("meta")),
        lambda layer: layer.weight.untyped_storage().resize_(0),
    ],
)
def test_a_tensor_without_memory_is_unreadable(layer, refusal, take):
    take(layer)
    assert "has no memory" in refusal()


def test_sleeping_memory_is_unreadable(layer, refusal, put_to_sleep):
    put_to_sleep(layer.weight, "weights")
    assert refusal() == "the memory of model.layers.0.weight sleeps"


def test_prefetched_layers_are_left_out(worker, layer, obstacle, monkeypatch):
    offloader = object.__new__(PrefetchOffloader)  # its constructor needs a GPU
    offloader.module_offloaders = [SimpleNamespace(module=layer)]
    monkeypatch.setattr(base, "_instance", offloader)
    before = read_weights(worker)
    layer.weight.neg_()
    assert read_weights(worker) == before
    assert "PrefetchOffloader" in obstacle()


def test_an_unknown_offloader_makes_all_weights_unreadable(refusal, monkeypatch):
    monkeypatch.setattr(base, "_instance", Method(None))
    assert "Method lets layers share" in refusal()


def test_moving_experts_are_left_out(worker, layer, obstacle):
    worker.parallel_config.enable_eplb = True
    layer.get_expert_weights = MethodType(RoutedExperts.get_expert_weights, layer)
    before = read_weights(worker)
    layer.weight.neg_()
    assert read_weights(worker) == before
    assert "moves experts" in obstacle()


def test_data_parallel_engines_are_unreadable_only_with_experts(worker):
    worker.parallel_config.data_parallel_size = 2
    assert read_weights(worker) == read_weights(Worker())
    worker.model_config.is_moe = True
    assert "other data-parallel engines" in read_weights(worker).unreadable


def test_an_error_becomes_the_cause(worker, monkeypatch):
    def fail(_):
        raise torch.OutOfMemoryError("full")

    monkeypatch.setattr(rank_weights, "digests_of", fail)
    assert read_weights(worker) == Reading(
        unreadable="reading them failed with OutOfMemoryError('full')", has_failed=True
    )


def test_a_reading_leaves_the_memory_resizable(worker, layer):
    """Trainers free a parameter by resizing its storage. `Tensor.numpy` forbids that for good."""
    read_weights(worker)
    assert layer.weight.untyped_storage().resizable()


def test_an_adapter_is_named_by_its_content(worker):
    for number, seed in ((1, 0), (2, 0), (3, 1)):
        worker.put_adapter(number, seed)
    adapters = read_adapters(worker).adapters
    assert adapters[1] == adapters[2] != adapters[3]
    assert read_adapters(worker, {3}) == Reading(adapters={3: adapters[3]}, size=128)
    weights = worker.model.lora_manager.held[1].loras["layers.0"]
    assert changed_by(worker, lambda: setattr(weights, "scaling", 2)) == ["adapters"]


def test_only_its_own_slot_of_the_experts_counts_for_an_adapter(worker, layer):
    stack = torch.ones(2, 3, 4)
    layer.w2_lora_a_stacked = (stack,)
    layer.lora_a_stacked = [expert for slot in stack for expert in slot]
    worker.put_adapter(5, seed=0)
    worker.model.lora_manager.lora_index_to_id = [None, 5]
    worker.model.lora_manager.modules = {"experts": layer}
    assert changed_by(worker, stack[0].neg_) == []
    assert changed_by(worker, stack[1].neg_) == ["adapters"]


class GpuView(torch.Tensor):
    """Stands for a GPU's view of mapped host memory, which has the host's address."""

    is_cuda = True


def add_table(layer, *, is_mapped):
    """As vLLM keeps an Engram table: two parameters in one allocation, and the GPU's views of both."""
    layer._packed = torch.arange(4096, dtype=torch.int32)
    parts = layer._packed.split([3072, 1024])
    layer.table, layer.table_scales = (nn.Parameter(part, requires_grad=False) for part in parts)
    if is_mapped:
        layer._views = tuple(part.as_subclass(GpuView) for part in parts)


def test_a_host_table_that_the_gpu_maps_is_read_once_and_only_as_a_parameter(worker, layer):
    whole, others = read_weights(worker).size, read_weights(worker, with_parameters=False).size
    add_table(layer, is_mapped=True)
    assert read_weights(worker).size == whole + layer._packed.nbytes
    assert read_weights(worker, with_parameters=False).size == others
    assert changed_by(worker, layer._views[1][-1].neg_) == ["parameters"]


def test_views_of_parameters_that_no_gpu_maps_still_count_so_that_their_digests_stay(worker, layer):
    add_table(layer, is_mapped=False)
    assert changed_by(worker, layer._packed[-1].neg_) == ["parameters", "others"]


def test_a_gpus_view_that_reaches_beyond_the_parameters_still_counts(worker, layer):
    add_table(layer, is_mapped=True)
    del layer.table_scales, layer._packed
    layer._views = layer.table.as_strided([3073], [1]).as_subclass(GpuView)
    assert changed_by(worker, layer._views[-1].neg_) == ["others"]
