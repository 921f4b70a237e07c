"""Fails when the installed vLLM has an input that may change the KV, and that nobody has classified.

`vllm_inputs.toml` classifies what requests and calls bring. The package itself has the tables of variables and fields.
"""

import dataclasses
import importlib
import os
import pkgutil
import re
import tomllib
from pathlib import Path
from typing import get_args

import pytest
import vllm.config
from vllm import envs
from vllm.config.cache import CacheDType

from kvledger.cache import layout_choice
from kvledger.identity import checkpoints, config_files, formats, model, namespace, vllm_fields, vllm_variables
from kvledger.identity.rank_calls import HARMLESS_CALLS, WEIGHT_CALLS
from kvledger.vllm_glue.compat import _NEWER_FACTS, KINDS
from tests.support import vllm_source as source

pytestmark = [pytest.mark.vllm_contract, pytest.mark.vllm_interface]

CLASSES = tomllib.loads(Path(__file__).with_name("vllm_inputs.toml").read_text(encoding="utf-8"))


def fields(*places):
    return lambda root: {name for place in places for name in source.fields(root, place)}


def methods(*places):
    return lambda root: {name for place in places for name in source.methods(root, place)}


def rewritten_facts(root):
    modules = (checkpoints, config_files, formats, model, namespace, layout_choice)
    code = "".join(Path(module.__file__).read_text(encoding="utf-8") for module in modules)
    read = {*re.findall(r'[."](\w+)', code), *(name for _, name, _ in _NEWER_FACTS)}
    return source.written_in_ranks(root) & read


FOUND = {
    "request": fields("v1/engine/__init__.py:EngineCoreRequest", "v1/request.py:StreamingUpdate"),
    "parameters": fields("sampling_params.py:SamplingParams", "pooling_params.py:PoolingParams"),
    "adapter": fields("lora/request.py:LoRARequest"),
    "media": fields("multimodal/inputs.py:MultiModalFeatureSpec"),
    "keys": source.keys,
    "engine_calls": methods(*(f"v1/engine/core.py:{c}" for c in ("EngineCore", "EngineCoreProc", "DPEngineCoreProc"))),
    "rewritten": rewritten_facts,
    "caches": lambda root: source.subclasses(root, "KVCacheSpec", "SingleTypeKVCacheManager"),
    "cache_types": lambda _: set(get_args(CacheDType)),
}


@pytest.mark.parametrize("kind", FOUND)
def test_every_input_is_classified_once(kind):
    classified = " ".join(CLASSES[kind].values()).split()
    found = FOUND[kind](source.VLLM)
    assert sorted(found - set(classified)) == [], f"classify these under [{kind}] in vllm_inputs.toml"
    assert len(classified) == len(set(classified))
    assert len(found) > len(classified) / 2, "the search no longer understands vLLM's source"


def test_every_variable_is_classified_once():
    classified = " ".join(vllm_variables.NAMES.values()).split()
    found = source.variables(source.VLLM) | set(envs.environment_variables)
    assert sorted(found - set(classified)) == [], "classify these in identity/vllm_variables.py"
    assert len(classified) == len(set(classified))


def test_the_defaults_of_the_variables_are_those_of_vllm(monkeypatch):
    """Otherwise an engine without variables would get a fact, and lose its keys."""
    monkeypatch.setattr(os, "environ", {})
    ours = {name: value for name, value in vllm_variables.DEFAULTS.items() if name in envs.environment_variables}
    assert ours == {name: envs.environment_variables[name]() for name in ours}


def test_every_field_of_the_configuration_is_classified_once():
    modules = [importlib.import_module(one.name) for one in pkgutil.walk_packages(vllm.config.__path__, "vllm.config.")]
    kinds = [kind for module in modules for kind in vars(module).values() if dataclasses.is_dataclass(kind)]
    found = {
        (kind.__name__, field.name)
        for kind in kinds
        if isinstance(kind, type) and kind.__module__.startswith("vllm.config.")
        for field in dataclasses.fields(kind)
    }
    assert sorted(found - set(vllm_fields.FIELDS)) == [], "classify these in identity/vllm_fields.py"
    classified = [name for _, kinds in vllm_fields.NAMES for names in kinds.values() for name in names.split()]
    assert len(classified) == len(vllm_fields.FIELDS)
    assert len(found) > len(classified) / 2, "the search no longer understands vLLM's source"


def test_the_stored_classes_are_those_that_kvledger_accepts():
    assert set(CLASSES["caches"]["stored"].split()) == {name for kind in KINDS for name in kind.split(" of ")}


def test_every_call_to_the_ranks_is_classified():
    """An engine stops sharing after an unknown call, so an ordinary call must be known."""
    workers = ("worker_base.py:WorkerBase", "gpu_worker.py:Worker", "cpu_worker.py:CPUWorker")
    found = methods(*(f"v1/worker/{worker}" for worker in workers))(source.VLLM)
    assert found - HARMLESS_CALLS - set(WEIGHT_CALLS) == {"apply_model"}, "classify these in identity/rank_calls.py"
    assert HARMLESS_CALLS.isdisjoint(WEIGHT_CALLS)


def test_the_search_finds_new_inputs_in_the_ways_that_vllm_writes_them(tmp_path):
    (tmp_path / "models").mkdir()
    (tmp_path / "models" / "new.py").write_text(
        'KEY = "third"\n'
        "def read(request, cache_config):\n"
        "    given = request.kv_transfer_params or {}\n"
        '    cache_config.prefix_caching_hash_algo = given.get("first"), request.params.extra_args["second"], KEY in given\n'
        "class Derived(\n    Mixin[int, str], specs.KVCacheSpec\n):\n    class Params(KVCacheSpec.Params): ...\n"
        "class Further(Derived): ...\n"
        'NAME, FAST, SAFE = "VLLM_NEW", os.getenv("FAST"), os.environ.get(\n    "SAFE")\n'
    )
    assert source.variables(tmp_path) == {"VLLM_NEW", "FAST", "SAFE"}
    assert source.keys(tmp_path) == {"first", "second", "third"}
    assert rewritten_facts(tmp_path) == {"prefix_caching_hash_algo"}
    assert source.subclasses(tmp_path, "KVCacheSpec") == {"KVCacheSpec", "Derived", "Further"}
