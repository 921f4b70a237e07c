"""The requests that each deployment gets. A trial only reports what happened, and the tests judge the report."""

import contextlib
import ctypes
import dataclasses
import json
import os
import random
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy
from vllm.distributed.kv_transfer.kv_connector.v1.mooncake_store.connector import MooncakeStoreConnector
from vllm.v1.kv_cache_interface import KVCacheGroup, MambaSpec

from kvledger.cache.floats import plain_floats
from kvledger.cache.plan import plan_groups
from kvledger.cache.shared_heads import share_heads
from kvledger.errors import ConfigError
from kvledger.identity.foreign_code import foreign_code
from kvledger.identity.namespace import namespace_facts
from kvledger.keys import is_note, parse_key
from kvledger.local_store.attachment import show_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.memory.packing import Header
from kvledger_conformance.suite.kvledger import HiddenObjects
from tests.simulated.published.catalog import ENGRAM, MODELS, Deployment
from tests.simulated.published.engine import Engine, child_of
from tests.simulated.published.model import Model, build_model, engine_config
from tests.support.storage import client_at
from tests.support.stores import put_bytes

KEYS_PER_QUERY = 50
TURN_TOKENS = 3
"""A later prompt adds so few tokens that it fills no further block. So all later prompts can hit the same."""


def run_trial(deployment: Deployment) -> dict[str, Any]:
    """Needs a process of its own, with the simulated device, and a running local store."""
    objects = Objects()
    objects.remove("kvl")  # those of earlier trials
    with tempfile.TemporaryDirectory() as folder:
        model = build_model(deployment, Path(folder))
        report = {"in_tree_refusal": _in_tree_refusal(model), "refusal": None}
        try:
            engine = Engine(model)
        except ConfigError as error:
            return report | {"refusal": str(error)}
        if cause := child_of(engine.scheduler.connector).snapshot().get("without_store"):
            return report | {"refusal": cause}
        return report | _description(model) | {"foreign_code": _foreign_code(model)} | _converse(model, engine, objects)


def store_a_prompt(deployment: Deployment, config: dict[str, Any] | None = None) -> dict[str, Any]:
    """Only the first step of a trial. `config` replaces the config.json of the deployment's model."""
    objects, hidden = Objects(), HiddenObjects()
    objects.remove("kvl")
    with tempfile.TemporaryDirectory() as folder:
        if config:
            Path(folder, "config.json").write_text(json.dumps(config))
        model = build_model(deployment, Path(folder), **({"model": folder} if config else {}))
        engine = Engine(model)
        engine.ask(random.Random(0).choices(range(100, 9000), k=_prompt_tokens(model, engine)))
        keys = objects.keys_by_group()
        return {"stored": [_stored_group(model, engine, objects, hidden, group, keys[group]) for group in sorted(keys)]}


def hit_once(
    deployment: Deployment, *, engram: bool = False, partition: str = "", **engine_arguments: Any
) -> dict[str, Any]:
    """A model with few layers computes a prompt, and loads it again. The report shows what the build has edited."""
    Objects().remove("kvl")
    if partition:
        os.environ["VLLM_PP_LAYER_PARTITION"] = partition
    if engram:
        _add_engram_layers(deployment)
    with tempfile.TemporaryDirectory() as folder:
        model = build_model(deployment, Path(folder), few_layers=True, **engine_arguments)
        engine = Engine(model)
        prompt = random.Random(0).choices(range(100, 9000), k=_prompt_tokens(model, engine))
        engine.ask(prompt)
        engine.forget()
        configs = [model.planning_config, *(stage.config for stage in model.stages)]
        return {
            "hit": dataclasses.asdict(engine.ask(prompt)),
            "namespace": child_of(engine.scheduler.connector).snapshot().get("namespace"),
            "configs": [
                str((c.model_config.hf_overrides, c.engram_config, c.cache_config.cache_dtype)) for c in configs
            ],
        }


def _add_engram_layers(deployment: Deployment) -> None:
    """These layers would read a tokenizer, and need page-locked memory."""
    from vllm.models.deepseek_v41.common import engram

    MODELS[deployment.model]["config"]["text_config"] |= ENGRAM
    mock.patch("transformers.AutoTokenizer.from_pretrained").start()
    tokens = list(range(ENGRAM["engram_compressed_vocab_size"]))
    engram.build_compressed_token_map = lambda _: (tokens, len(tokens))
    engram.is_uva_available = lambda: True


def chat_at_once(deployment: Deployment) -> dict[str, Any]:
    """Sixteen conversations take each of four turns together. Only the store has their earlier turns."""
    Objects().remove("kvl")
    with tempfile.TemporaryDirectory() as folder:
        engine = Engine(build_model(deployment, Path(folder)))
        choose = random.Random(0)
        chats = [choose.choices(range(100, 9000), k=TURN_TOKENS) for _ in range(16)]
        turns = []
        for _ in range(4):
            chats = [chat + choose.choices(range(100, 9000), k=engine.block_size) for chat in chats]
            turns.append([dataclasses.asdict(answer) for answer in engine.ask_at_once(chats)])
            engine.forget()
        return {"block_size": engine.block_size, "turns": turns}


def describe(deployment: Deployment) -> dict[str, Any]:
    """Only builds the model."""
    with tempfile.TemporaryDirectory() as folder:
        return _description(build_model(deployment, Path(folder)))


def configure_state(deployment: Deployment) -> dict[str, Any]:
    """Why vLLM refuses the deployment's `state_type` beside a KV connector: by default, and with the kernel that has it."""
    refusals = []
    for more in ({}, {"use_replayssm": True, "mamba_backend": "flashinfer"}):
        with tempfile.TemporaryDirectory() as folder:
            try:
                engine_config(deployment, Path(folder), mamba_ssm_cache_dtype=deployment.state_type, **more)
            except ValueError as error:
                refusals.append(str(error))
    return {"refusals": refusals}


def _description(model: Model) -> dict[str, Any]:
    """kvledger's facts for the namespace, and what vLLM has made of the cache."""
    config, cache, settings = model.config, model.rank_cache, load_settings({}, os.environ)
    plan, heads = share_heads(plan_groups(config, cache), config, cache, settings)
    facts = namespace_facts(config, cache, plan, settings, heads)
    layers = config.compilation_config.static_forward_context.values()
    specs = [spec for group in cache.kv_cache_groups for spec in group.kv_cache_specs.values()]
    return {
        "facts": json.loads(json.dumps(facts, default=str)),
        "stored_groups": [group.index for group in plan.groups],
        "nan_checks": _nan_checks(model),
        "shares_heads": heads is not None,
        "kernel_blocks": model.kernel_block_sizes,
        "page_bytes": sorted({spec.page_size_bytes for spec in specs}),
        "state_types": sorted({str(dtype) for spec in specs for dtype in getattr(spec, "dtypes", ())}),
        "linear_scales": any(getattr(getattr(layer, "impl", None), "nvfp4_fa2", False) for layer in layers),
    }


def _foreign_code(model: Model) -> list[str]:
    """What would make the engine leave the store, or change its namespace."""
    served, *draft = model.modules
    worker = SimpleNamespace(
        vllm_config=model.config, get_model=lambda: served, get_draft_model=lambda: next(iter(draft), None)
    )
    found = foreign_code(worker)
    return sorted([*map(str, found.patches), *(place for place, _ in found.counted)])


def _nan_checks(model: Model) -> list[tuple[str, bool]]:
    """What vLLM's modules say of the cached layers, and whether a save may look for NaN in such a layer."""
    modules = model.config.compilation_config.static_forward_context
    floats = plain_floats(model.config, model.rank_cache)
    found = set()
    for group in model.block_tokens:
        for name, spec in model.rank_cache.kv_cache_groups[group].kv_cache_specs.items():
            if getattr(modules[name], "is_draft_layer", False):
                kind = "draft"
            elif isinstance(spec, MambaSpec):
                kind = f"state of {modules[name].get_state_dtype()[1]}"
            else:
                kind = getattr(modules[name], "kv_cache_dtype", "no attention")
            found.add((kind, name in floats))
    return sorted(found)


def _in_tree_refusal(model: Model) -> str | None:
    try:
        MooncakeStoreConnector._validate_kv_cache_config(model.config, model.scheduler_cache)
    except ValueError as error:
        return str(error)
    return None


class Objects:
    """The objects in the local store, as its master knows them."""

    def __init__(self) -> None:
        store = show_local_store(load_settings({}, os.environ))
        self._port = store.metrics_port
        settings = client_at(store.master_address)
        self._client = MooncakeClient.connect(settings, segment_bytes=0, buffer_bytes=0, name="trial")

    def keys_by_group(self) -> dict[int, list[str]]:
        found = defaultdict(list)
        for key in list_keys(self._port):
            with contextlib.suppress(ValueError):  # a self-test's object
                if not is_note(key):
                    found[parse_key(key).group].append(key)
        return found

    def blocks(self) -> Iterator[tuple[str, bytes]]:
        """The name and the stored bytes of each block's object. A full store may evict an object meanwhile."""
        return self._read([name for group in self.keys_by_group().values() for name in group])

    def _read(self, names: list[str]) -> Iterator[tuple[str, bytes]]:
        for name, (_, size, _) in zip(names, self._client.locate(names), strict=True):
            row = ctypes.create_string_buffer(size)
            if size and self._client.get([name], [[ctypes.addressof(row)]], [[size]]) == [size]:
                yield name, row.raw

    def put(self, name: str, data: bytes) -> bool:
        return put_bytes(self._client, [name], data) == [0]

    def plain_bytes(self, names: list[str], hidden: HiddenObjects) -> int:
        """The size of one group's objects before packing and encryption. Marks do not pack as real KV does."""
        total, counts = 0, Counter(parse_key(name).shard for name in names)
        for name, data in self._read(list({parse_key(name).shard: name for name in names}.values())):
            content = numpy.frombuffer(hidden.plain_bytes(name, data), numpy.uint8)
            header = Header.in_object(content)
            total += counts[parse_key(name).shard] * (header.stored_sizes.stop if header else len(content))
        return total

    def remove(self, prefix: str) -> None:
        if (code := self._client.remove_by_prefix(prefix, force=True)) < 0:
            raise RuntimeError(f"the store did not remove {prefix}: code {code}")


def _converse(model: Model, engine: Engine, objects: Objects) -> dict[str, Any]:
    """A prompt is computed. Then it goes on three times: from vLLM's cache, from the store, and with a lost object.

    With `disk_dir` the store's memory is emptied first, so the hit comes from files.
    """
    disk_dir = load_settings({}, os.environ).disk_dir
    choose, hidden = random.Random(0), HiddenObjects()  # the trial's process ends with it

    def tokens(count: int) -> list[int]:
        return choose.choices(range(100, 9000), k=count)

    prompt = tokens(_prompt_tokens(model, engine))
    answers = {"computed": engine.ask(prompt)}
    keys = objects.keys_by_group()
    stored = [_stored_group(model, engine, objects, hidden, group, keys[group]) for group in sorted(keys)]
    answers["own_hit"] = engine.ask(prompt + tokens(TURN_TOKENS))
    engine.forget()
    if disk_dir:
        engine.wait_for_files()
        objects.remove("kvl")
    answers["store_hit"] = engine.ask(prompt + tokens(TURN_TOKENS))
    engine.forget()

    def lose_one_object() -> None:
        """The hit needs each object of full attention. The last key is that of the last share."""
        group = next(entry["group"] for entry in stored if entry["kind"] == "full")
        if disk_dir:
            engine.wait_for_files()
            DiskTier(Path(disk_dir)).remove(hidden.plain_key(keys[group][-1]))
        objects.remove(keys[group][-1])

    answers["lost_object"] = engine.ask(prompt + tokens(TURN_TOKENS), before_load=lose_one_object)
    engine.forget()  # it fails if the failed load still holds blocks

    # Each turn fills a further block. Only the third turn loads, because kvledger declines a fourth slow load.
    is_too_long = len(prompt) + 2 * engine.block_size >= model.config.model_config.max_model_len
    for source in ("own", "store"):
        objects.remove("kvl")  # the store has room for one chat of the largest model
        chat = tokens(len(prompt) - engine.block_size * is_too_long)
        for _ in range(2):
            engine.ask(chat)
            chat += tokens(engine.block_size)
        if source == "store":
            engine.forget()
        answers[f"third_turn_{source}"] = engine.ask(chat)
    return {"stored": stored} | {name: dataclasses.asdict(answer) for name, answer in answers.items()}


def _prompt_tokens(model: Model, engine: Engine) -> int:
    """Two blocks at least, and so many that the first block has left each window."""
    window = max(group.sliding_window_reach for group in model.rank_cache.kv_cache_groups)
    full_blocks = max(2, -(-window // engine.block_size) + 1)
    return full_blocks * engine.block_size + TURN_TOKENS


def _stored_group(
    model: Model, engine: Engine, objects: Objects, hidden: HiddenObjects, number: int, keys: list[str]
) -> dict[str, Any]:
    """What the store has of one cache group."""
    blocks = len({parse_key(key).block_hash for key in keys})
    return {
        "group": number,
        "kind": _kind(model.rank_cache.kv_cache_groups[number]),
        "blocks": blocks,
        "tokens": blocks * engine.block_tokens(number),
        "formats": sorted({key.partition("@")[0] for key in keys}),
        "namespaces": sorted({key.split("@")[1] for key in keys}),
        "objects": len(keys),
        "bytes": objects.plain_bytes(keys, hidden),
    }


def _kind(group: KVCacheGroup) -> str:
    if isinstance(next(iter(group.kv_cache_specs.values())), MambaSpec):
        return "state"
    return "window" if group.sliding_window_reach else "full"
