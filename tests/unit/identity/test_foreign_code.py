"""Which code of other packages makes an engine leave the store, and which only counts. The model is made of vLLM's own layers."""

import functools
import importlib
import sys
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from vllm.config import VllmConfig, set_current_vllm_config
from vllm.model_executor.layers import activation, rotary_embedding
from vllm.model_executor.layers.activation import SiluAndMul
from vllm.model_executor.layers.layernorm import RMSNorm
from vllm.model_executor.layers.linear import UnquantizedLinearMethod
from vllm.model_executor.model_loader.default_loader import DefaultModelLoader
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.gpu.model_runner import GPUModelRunner

from kvledger.identity.foreign_code import code_facts, foreign_code, running_patches
from tests.unit.identity.engines import engine_config, make_model
from tests.unit.refusals import refuses


@pytest.fixture
def worker(tmp_path):
    with set_current_vllm_config(VllmConfig()):
        model = nn.ModuleDict({"norm": RMSNorm(8), "act": SiluAndMul()})
        draft = nn.ModuleDict({"norm": RMSNorm(8)})
    model.norm.quant_method = UnquantizedLinearMethod()
    return SimpleNamespace(
        get_model=lambda: model,
        get_draft_model=lambda: draft,
        worker=CPUWorker.__new__(CPUWorker),
        model_runner=GPUModelRunner.__new__(GPUModelRunner),
        vllm_config=engine_config(make_model(tmp_path / "m")),
    )


def facts(worker, version=None):
    return code_facts([foreign_code(worker)], version)


def steered(original, scale=2):
    """Like most plugins, it hides behind the original's name."""

    @functools.wraps(original)
    def wrapper(*arguments, **options):
        return scale * original(*arguments, **options)

    return wrapper


def replace(owner, name):
    def patch(model, monkeypatch):
        found = owner(model) if getattr(owner, "__name__", "") == "<lambda>" else owner
        monkeypatch.setattr(found, name, steered(getattr(found, name)))

    return patch


def hook_every_module(_, monkeypatch):
    monkeypatch.setitem(nn.modules.module._global_forward_hooks, -1, lambda *_: None)


class Steering:
    def __call__(self, *arguments):
        return None


PATCHES = {
    "a hook": lambda model, _: model.norm.register_forward_hook(lambda *_: None),
    "a hook before": lambda model, _: model.register_forward_pre_hook(Steering()),
    "a partial hook": lambda model, _: model.act.register_forward_hook(functools.partial(steered, scale=1)),
    "a hook on every module": hook_every_module,
    "the forward of a class": replace(RMSNorm, "forward"),
    "the forward of a module": replace(lambda model: model.norm, "forward"),
    "an object as a forward": lambda model, _: setattr(model.act, "forward", Steering()),
    "a partial method": lambda _, monkeypatch: monkeypatch.setattr(
        RMSNorm, "forward", functools.partialmethod(steered)
    ),
    "a method whose name is like that of sampling": lambda model, _: setattr(model.act, "downsample", steered(len)),
    "a method whose name is like that of loading": lambda model, _: setattr(model.act, "apply_weights", steered(len)),
    "another method": replace(RMSNorm, "forward_native"),
    "the chosen method": replace(lambda model: model.act, "_forward_method"),
    "the call of every module": replace(nn.Module, "_call_impl"),
    "a method of a helper": replace(UnquantizedLinearMethod, "apply"),
    "a method of one helper": replace(lambda model: model.norm.quant_method, "apply"),
    "a function that a forward calls": replace(torch.nn.functional, "silu"),
    "the step of the worker": replace(CPUWorker, "execute_model"),
    "the step of the runner": replace(GPUModelRunner, "execute_model"),
    "the inputs of the runner": replace(GPUModelRunner, "prepare_inputs"),
}


def test_vllms_own_model_has_no_fact(worker):
    worker.get_model().norm.register_forward_hook(torch.nn.functional.relu)
    assert (facts(worker), facts(worker, "1"), running_patches(worker)) == ({}, {}, frozenset())


@pytest.mark.parametrize("name", PATCHES)
def test_a_patch_needs_a_version_and_then_counts(worker, monkeypatch, name):
    PATCHES[name](worker.get_model(), monkeypatch)
    with refuses("weights_version", None, naming=f"code of {__name__.partition('.')[0]} hooks or replaces"):
        facts(worker)
    assert facts(worker, "1")["code"]
    assert running_patches(worker)


def test_a_patch_of_the_draft_or_on_one_rank_is_enough(worker):
    clean = foreign_code(worker)
    worker.get_draft_model().norm.register_forward_hook(Steering())
    with refuses("weights_version", None, naming="RMSNorm.forward"):
        code_facts([clean, foreign_code(worker)], None)


def test_a_replaced_constructor_needs_a_version_at_the_start_only(worker, monkeypatch):
    replace(RMSNorm, "__init__")(None, monkeypatch)
    with refuses("weights_version", None, naming="RMSNorm.__init__"):
        facts(worker)
    assert not running_patches(worker)


def test_a_model_that_cannot_be_searched_needs_a_version(worker):
    worker.get_model = lambda: 1 / 0
    with refuses("weights_version", None, naming="ZeroDivisionError"):
        facts(worker)


@pytest.mark.parametrize(
    ("owner", "name"),
    [(rotary_embedding, "get_rope"), (DefaultModelLoader, "get_all_weights"), (CPUWorker, "compile_or_warm_up_model")],
    ids=["build", "load", "warm up"],
)
def test_a_function_that_builds_or_loads_the_model_counts_with_its_values(worker, monkeypatch, owner, name):
    original, found = getattr(owner, name), []
    for scale in (2, 3, 2):
        monkeypatch.setattr(owner, name, steered(original, scale))
        found.append(facts(worker)["code"])
    assert found[0] == found[2] != found[1]


def test_a_wrapper_of_the_load_counts_only_if_it_gets_hold_of_the_model(worker, monkeypatch):
    load = DefaultModelLoader.load_weights

    def timed(*arguments, **options):
        load(*arguments, **options)

    def editing(*arguments, **options):
        load(*arguments, **options)
        arguments[1].norm.weight.zero_()

    for wrapper in (timed, editing):
        monkeypatch.setattr(DefaultModelLoader, "load_weights", wrapper)
        assert bool(facts(worker)) == (wrapper is editing)


def test_a_programs_own_worker_counts_and_a_worker_extension_does_not(worker):
    class Extension:
        def write(self):
            pass

    extended = type("CPUWorker", (CPUWorker, Extension), {"__module__": CPUWorker.__module__})
    for kind in (extended, type("Own", (CPUWorker,), {"__module__": __name__, "init_device": Extension.write})):
        worker.worker = kind.__new__(kind)
        assert bool(facts(worker)) == (kind is not extended)


def test_code_that_cannot_change_the_kv_does_not_count(worker, monkeypatch):
    replace(GPUModelRunner, "sample_tokens")(None, monkeypatch)
    replace(activation.GeluAndMul, "forward_native")(None, monkeypatch)
    worker.get_model().compute_logits = steered(len)
    assert facts(worker) == {}


PLUGIN = """
from torch import nn

def route(x):
    return x * {scale}

class Layer(nn.Module):
    def forward(self, x):
        return route(x)
"""


def test_the_classes_of_a_plugin_count_by_their_source(worker, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    found = []
    for scale in (2, 30, 2):
        (tmp_path / "my_plugin.py").write_text(PLUGIN.format(scale=scale))
        plugin = importlib.import_module("my_plugin")
        worker.get_model()["own"] = plugin.Layer()
        worker.get_model().act.custom_routing_function = plugin.route
        found.append(facts(worker)["code"])
        del sys.modules["my_plugin"]
    assert found[0] == found[2] != found[1]


def test_remote_code_counts_where_its_copy_differs_from_the_models_file(worker, tmp_path):
    (copy := tmp_path / "transformers_modules/m/modeling.py").parent.mkdir(parents=True)
    (tmp_path / "m/modeling.py").write_text(PLUGIN.format(scale=2))
    for scale in (2, 3):
        copy.write_text(PLUGIN.format(scale=scale))
        scope = {"__name__": "transformers_modules.m.modeling"}
        exec(compile(copy.read_text(), copy, "exec"), scope)
        worker.get_model()["own"] = scope["Layer"]()
        assert bool(facts(worker)) == (scale == 3)
