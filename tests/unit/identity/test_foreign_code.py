"""Which code of other packages needs `weights_version`, and how it then counts. The model is made of vLLM's own layers."""

import functools
import importlib
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from vllm import platforms
from vllm.config import VllmConfig, set_current_vllm_config
from vllm.model_executor.layers import activation, rotary_embedding
from vllm.model_executor.layers.activation import SiluAndMul
from vllm.model_executor.layers.layernorm import RMSNorm
from vllm.model_executor.layers.linear import UnquantizedLinearMethod
from vllm.model_executor.model_loader.default_loader import DefaultModelLoader
from vllm.multimodal import MULTIMODAL_REGISTRY
from vllm.transformers_utils import config as config_parsers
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
def test_a_function_that_builds_or_loads_the_model_needs_a_version(worker, monkeypatch, owner, name):
    monkeypatch.setattr(owner, name, steered(getattr(owner, name)))
    with refuses("weights_version", None, naming=name):
        facts(worker)
    assert facts(worker, "1")["code"]


def test_a_wrapper_of_the_load_needs_a_version_and_counts_only_if_it_gets_hold_of_the_model(worker, monkeypatch):
    load = DefaultModelLoader.load_weights

    def timed(*arguments, **options):
        load(*arguments, **options)

    def editing(*arguments, **options):
        load(*arguments, **options)
        arguments[1].norm.weight.zero_()

    for wrapper in (timed, editing):
        monkeypatch.setattr(DefaultModelLoader, "load_weights", wrapper)
        with refuses("weights_version", None, naming="DefaultModelLoader.load_weights"):
            facts(worker)
        assert bool(facts(worker, "1")) == (wrapper is editing)


def test_a_worker_extension_needs_no_version(worker):
    class Extension:
        def __init__(self):
            """vLLM puts an extension behind the worker, so this overrides nothing."""

        def write(self):
            pass

    extended = type("CPUWorker", (CPUWorker, Extension), {"__module__": CPUWorker.__module__})
    worker.worker = extended.__new__(extended)
    assert facts(worker) == {}


def own_class(*bases, module="my_plugin", name="Own", **methods):
    return type(name, bases, {"__module__": module, **methods})


def bare(kind):
    return kind.__new__(kind)


def nothing(*_, **__):
    pass


def initialize(layer):
    nn.Module.__init__(layer)


def with_layer(**how):
    return lambda worker, _: worker.get_model().update({"own": own_class(nn.Identity, **how)()})


def with_worker(kind):
    return lambda worker, _: setattr(worker, "worker", bare(kind))


def with_loader(_, monkeypatch):
    loaders = sys.modules["vllm.model_executor.model_loader"]._LOAD_FORMAT_TO_MODEL_LOADER
    monkeypatch.setitem(loaders, "auto", own_class(DefaultModelLoader, load_weights=nothing))


def with_config_class(worker, _):
    config = worker.vllm_config.model_config.hf_config
    config.__class__ = own_class(type(config))


def with_config_parser(worker, monkeypatch):
    monkeypatch.setitem(config_parsers._CONFIG_FORMAT_TO_CONFIG_PARSER, "own", own_class(config_parsers.HFConfigParser))
    worker.vllm_config.model_config.config_format = "own"


def with_processor(worker, _):
    """A plugin may give its processor to one of vLLM's models."""
    model = worker.get_model()
    model.__class__ = own_class(nn.ModuleDict, module="vllm.model_executor.models.llava", name="Llava")
    MULTIMODAL_REGISTRY.register_processor(own_class(), info=object, dummy_inputs=object)(type(model))


CLASSES = {
    "a layer": with_layer(),
    "only a constructor": with_layer(module=__name__, __init__=initialize),
    "only load_weights": with_layer(module=__name__, load_weights=nothing),
    "in the program": with_layer(module="__main__"),
    "in a file that was loaded by its path": with_layer(module="my-model"),
    "remote code": with_layer(module="transformers_modules.m.modeling"),
    "in the draft": lambda worker, _: worker.get_draft_model().update({"own": own_class(nn.Identity)()}),
    "a custom operator": lambda worker, _: setattr(worker.get_model().act, "__class__", own_class(SiluAndMul)),
    "a quantization": lambda worker, _: setattr(
        worker.get_model().norm, "quant_method", bare(own_class(UnquantizedLinearMethod))
    ),
    "a worker": with_worker(own_class(CPUWorker, init_device=nothing)),
    "a mixin of a worker": with_worker(own_class(own_class(init_device=nothing), CPUWorker, name="Mixed")),
    "a loader": with_loader,
    "a configuration": with_config_class,
    "a parser of configurations": with_config_parser,
    "a processor": with_processor,
}


@pytest.mark.parametrize("name", CLASSES)
def test_a_foreign_class_needs_a_version(worker, monkeypatch, name):
    CLASSES[name](worker, monkeypatch)
    with refuses("weights_version", None, naming="runs in Own,"):
        facts(worker)
    facts(worker, "1")


def test_a_foreign_layer_that_comes_after_the_start_is_a_patch(worker):
    with_layer()(worker, None)
    assert running_patches(worker)


@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("a layer", "ff4f5a231479e306"),
        ("a quantization", "ff4f5a231479e306"),
        ("remote code", None),
        ("a mixin of a worker", None),
        ("a configuration", None),
        ("a parser of configurations", None),
        ("a processor", None),
    ],
)
def test_an_engine_with_a_version_has_the_keys_of_0_10_0(worker, monkeypatch, name, code):
    CLASSES[name](worker, monkeypatch)
    assert facts(worker, "1").get("code") == code


def test_a_remote_configuration_or_tokenizer_needs_no_version(worker):
    """As with Kimi, whose layers are vLLM's own."""
    config = worker.vllm_config.model_config.hf_config
    config.__class__ = own_class(type(config), module="transformers_modules.m.configuration")
    worker.get_model().config = config
    worker.get_model().tokenizer = own_class(module="transformers_modules.m.tokenization")()
    assert facts(worker) == {}


@pytest.mark.parametrize(
    ("home", "part"),
    [
        ("vllm.model_executor.models.nemotron_vl", "transformers_modules.radio.model"),
        ("transformers.models.timm_wrapper.modeling_timm_wrapper", "timm.models.mobilenetv5"),
    ],
    ids=["Nemotron VL", "Gemma 3n"],
)
def test_the_vision_tower_of_a_model_that_ships_with_vllm_needs_no_version(worker, monkeypatch, home, part):
    if home not in sys.modules:  # its import would need timm, but its source is enough
        package, *rest = home.split(".")
        file = Path(sys.modules[package].__path__[0], *rest).with_suffix(".py")
        monkeypatch.setitem(sys.modules, home, SimpleNamespace(__file__=str(file)))
    tower = own_class(nn.Identity, module=part)()
    worker.get_model()["vision"] = own_class(nn.Sequential, module=home)(tower)
    facts(worker)


def test_the_classes_of_a_platform_and_of_its_libraries_count_without_a_version(worker, tmp_path, monkeypatch):
    (tmp_path / "my_platform.py").write_text("import my_kernels")
    monkeypatch.setitem(sys.modules, "my_platform", SimpleNamespace(__file__=str(tmp_path / "my_platform.py")))
    monkeypatch.setattr(platforms, "current_platform", own_class(module="my_platform")())
    found = []
    for package in ("my_platform", "my_kernels"):
        with_layer(module=package)(worker, None)
        found.append(facts(worker)["code"])
    assert found[0] != found[1]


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
        found.append(facts(worker, "1")["code"])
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
        assert bool(facts(worker, "1")) == (scale == 3)
