"""Same name, other bytes: another namespace. Other name, same bytes: the same one. Real files, vLLM's own configuration.

Each pair says which fact tells it apart; without that fact the two would collide, which is the pair's own control.
"""

import functools
import json
import pickle
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
from safetensors.torch import save_file
from vllm.config import MultiModalConfig
from vllm.platforms import current_platform

from kvledger.identity import checkpoints, versions, weights
from kvledger.keys import Heads, fingerprint
from tests.support.releases import Layer
from tests.unit.identity.engines import (
    COMMIT_A,
    COMMIT_B,
    Change,
    engine_facts,
    make_model,
    make_snapshot,
    poke,
    save_tensors,
    tensors,
)
from tests.unit.refusals import refuses

Facts = dict[str, Any]
Pair = Callable[[Path], tuple[Facts, Facts]]
"""The facts of two engines, given the folder of a small model."""
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 2048, "rope_theta": 100000}
LONG = {
    "architectures": ["Phi3ForCausalLM"],
    "model_type": "phi3",
    "pad_token_id": 0,
    "eos_token_id": 2,
    "original_max_position_embeddings": 128,
    "rope_parameters": {
        "rope_type": "longrope",
        "rope_theta": 10000.0,
        "original_max_position_embeddings": 128,
        "short_factor": [1.0] * 16,
        "long_factor": [2.0] * 16,
    },
}
MTP = {
    "architectures": ["Glm4MoeForCausalLM"],
    "model_type": "glm4_moe",
    "num_nextn_predict_layers": 1,
    "pad_token_id": 0,
    "eos_token_id": 2,
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
}
FP8 = {"kv_cache_dtype": "fp8"}
VERSION_1 = {"settings": {"weights_version": "1"}}
PLUGIN = SimpleNamespace(name="CUSTOM", get_path=lambda: "elsewhere.Backend")
SMALL_IMAGES = MultiModalConfig(mm_processor_kwargs={"max_pixels": 4096})


@pytest.fixture
def model(tmp_path: Path) -> Path:
    """A small model. The Hub's cache is the folder `hub` beside it."""
    return make_model(tmp_path / "m")


# -- ways in which two engines differ --------------------------------------


def started(both: Facts | None = None, /, **second: Any) -> Pair:
    """Both engines have the arguments `both`. The second engine has further ones."""
    return lambda m: (engine_facts(m, **(both or {})), engine_facts(m, **(both or {}) | second))


def assign(**attributes: Any) -> Change:
    """Sets fields of vLLM's configuration: `model__dtype` is `model_config.dtype`."""

    def change(config: Any, _: object) -> None:
        for path, value in attributes.items():
            *owner, name = path.replace("__", "_config__", 1).split("__")
            object.__setattr__(functools.reduce(getattr, owner, config), name, value)

    return change


def decided(both: Facts | None = None, /, **attributes: Any) -> Pair:
    """vLLM has decided otherwise for the second engine."""
    return started(both, change=assign(**attributes))


def around(edit: Callable[[], object], m: Path | str, **engine: Any) -> tuple[Facts, Facts]:
    """One engine starts before an edit, and one after it."""
    before = engine_facts(m, **engine)
    edit()
    return before, engine_facts(m, **engine)


def saved_again(both: Facts | None = None, /, **content: Any) -> Pair:
    """The model's folder gets other content."""
    return lambda m: around(lambda: make_model(m, **content), m, **(both or {}))


def edited(name: str, old: str, new: str, **engine: Any) -> Pair:
    """A text file in the model's folder changes."""

    def pair(m):
        (m / name).write_text(old)
        return around(lambda: (m / name).write_text(new), m, **engine)

    return pair


def patched(owner: object, name: str, value: object, **engine: Any) -> Pair:
    """The second engine runs on another installation."""

    def pair(m):
        with pytest.MonkeyPatch.context() as patch:
            return around(lambda: patch.setattr(owner, name, value), m, **engine)

    return pair


def only(name: str, write: Callable[[Path, int], object]) -> Pair:
    """The only weight file has this name, and it changes."""

    def pair(m):
        (m / "model.safetensors").unlink()
        (m / name).parent.mkdir(exist_ok=True)
        write(m / name, 0)
        return around(lambda: write(m / name, 1), m)

    return pair


def save_archive(path: Path, seed: int, **options: bool) -> None:
    torch.save(tensors(seed=seed), path, **options)


def save_bytes(path: Path, seed: int) -> None:
    path.write_bytes(b"head" + bytes([seed]) * 70_000)


# -- single pairs ----------------------------------------------------------


def configuration_of_another_folder(m):
    return started(hf_config_path=str(make_model(m.parent / "o", config={"rms_norm_eps": 1e-5})))(m)


def llama4_fitted_to_the_memory(m):
    """With -1 vLLM builds the model for its full length, and then shortens the length to what fits."""
    both = {"change": assign(model___architecture="Llama4ForCausalLM", model__max_model_len=64)}
    return started(both, max_model_len=-1)(make_model(m, config={"max_position_embeddings": 65536}))


def layers_in_the_middle(m):
    """Half of the layers: those that 16 samples of 64 KiB, evenly over the file, do not touch."""
    every = {f"model.layers.{i:02}.weight": torch.full((128 * 1024,), float(i)) for i in range(60)}
    inner = {n: t + 1 if int(n.split(".")[2]) % 4 in (1, 2) else t for n, t in every.items()}
    return saved_again(weights=inner)(make_model(m, weights=every))


def a_mebibyte_in_a_large_tensor(m):
    make_model(m, weights={"w": torch.zeros(8 * 1024**2)})
    return around(lambda: poke(m / "model.safetensors", 16_000_003, 1024**2), m)


def two_tensors_swapped(m):
    old, a, b = tensors(), "model.layers.3.weight", "model.layers.4.weight"
    return saved_again(weights=old | {a: old[b], b: old[a]})(m)


def another_shard_by_the_index(m):
    (m / "model.safetensors").rename(m / "one.safetensors")
    save_tensors(m / "two.safetensors", 1)
    old, new = (json.dumps({"weight_map": dict.fromkeys(tensors(), f"{n}.safetensors")}) for n in ("one", "two"))
    return edited("model.safetensors.index.json", old, new)(m)


def a_single_gguf_file(m):
    file = m.parent / "m.gguf"  # its loader is a plugin of vLLM
    save_bytes(file, 0)
    return around(lambda: save_bytes(file, 1), m, change=assign(model__model=str(file)))


def what_a_loader_is_told_to_read(m):
    file = m.parent / "served.tensors"
    save_bytes(file, 0)
    told = {"tensorizer_uri": str(file)}
    return around(lambda: save_bytes(file, 1), m, load_format="tensorizer", model_loader_extra_config=told)


def a_few_values_in_a_large_checkpoint(m):
    make_model(m, weights={"w": torch.zeros(4 * 1024**2)})
    with mock.patch.object(weights, "FULL_BELOW", 0):
        return around(lambda: poke(m / "model.safetensors", 100_000, 1), m)


def a_shard_that_only_the_streamer_reads(m):
    (m / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"w": "model.safetensors"}}))
    save_tensors(m / "more.safetensors", 1)
    return around(lambda: save_tensors(m / "more.safetensors", 2), m, load_format="runai_streamer")


def a_file_that_an_override_names(m):
    overrides = {"quantization_config_file": str(m / "torchao.json")}
    return edited("torchao.json", '{"bits": 4}', '{"bits": 8}', hf_overrides=overrides)(m)


def the_tokenizer_of_engram_layers(m):
    return edited("tokenizer.json", "{}", '{"a": 1}', change=assign(model__hf_config__engram_layer_ids=[1]))(m)


def the_configuration_of_an_encoder(m):
    make_model(m / "audio_tokenizer")
    media = assign(model__multimodal_config=MultiModalConfig())
    return edited("audio_tokenizer/config.json", '{"stride": 1}', '{"stride": 2}', change=media)(m)


def llama4_by_its_generation_config(m):
    old, new = (json.dumps({"attn_temperature_tuning": value}) for value in (False, True))
    return edited("generation_config.json", old, new, change=assign(model___architecture="Llama4ForCausalLM"))(m)


def a_file_put_into_a_snapshot(m):
    snapshot = make_snapshot(m.parent / "hub", COMMIT_A)
    save_tensors(m / "other", 1)
    return around(lambda: (m / "other").replace(snapshot / "model.safetensors"), snapshot)


def online(**attributes: Any) -> Change:
    """Where there is a network the Hub's name stays; offline vLLM puts the snapshot's folder in its place."""
    return assign(model__model="org/tiny", **attributes)


def without_config(one: Facts, other: Facts) -> tuple[Facts, Facts]:
    """The commit stands in both facts, weights and configuration."""
    assert one["config"] != other["config"]
    return {**one, "config": ""}, {**other, "config": ""}


def a_push_to_the_hub(m):
    make_snapshot(m.parent / "hub", COMMIT_A)
    return without_config(*around(lambda: make_snapshot(m.parent / "hub", COMMIT_B), "org/tiny", change=online()))


def commits_in(field: str) -> Pair:
    return lambda m: without_config(*(engine_facts(m, change=online(**{field: c})) for c in (COMMIT_A, COMMIT_B)))


def online_and_offline(m):
    make_snapshot(m.parent / "hub", COMMIT_A)
    return engine_facts("org/tiny"), engine_facts("org/tiny", change=online())


def snapshots_of_two_hosts(m):
    return tuple(engine_facts(make_snapshot(m.parent / host, COMMIT_A)) for host in ("a", "b"))


def layout(name: str) -> Change:
    return lambda _, cache: setattr(cache, "kv_cache_layout", name)


def layers(names: str, **cell: int) -> Change:
    return lambda _, cache: setattr(cache, "kv_cache_groups", [Layer(block_size=32).group(names, **cell)])


def interleaved(tokens: int) -> Change:
    return assign(parallel__decode_context_parallel_size=2, parallel__cp_kv_cache_interleave_size=tokens)


def draft(method: str, **fields: Any) -> Facts:
    return {"speculative_config": {"method": method, "num_speculative_tokens": 2, **fields}}


def weights_of_the_draft(method, m):
    folder = make_model(m.parent / "d")
    return around(lambda: make_model(folder, weights=tensors(seed=1)), m, **draft(method, model=str(folder)))


def tensors_in_other_files(m):
    n = make_model(m.parent / "n")
    (n / "model.safetensors").unlink()
    every = list(tensors().items())
    save_file(dict(every[:5]), n / "model-00001-of-00002.safetensors")
    save_file(dict(every[5:]), n / "model-00002-of-00002.safetensors", {"format": "pt"})
    return engine_facts(m), engine_facts(n)


def files_that_are_not_served(m):
    n = make_model(m.parent / "n")
    (n / "README.md").write_text("new")
    (n / "tokenizer_config.json").write_text("{}")
    save_bytes(n / "pytorch_model.bin", 0)
    (n / "notes").mkdir()
    (n / "notes" / "gone.pt").symlink_to("nowhere")
    (n / ".cache").mkdir()
    save_bytes(n / ".cache" / "x.bin", 0)
    return engine_facts(m), engine_facts(n)


def checksums_behind_the_bytes(m):
    return engine_facts(m) | {"integrity": ""}, engine_facts(m, {"integrity": "crc32c"})


# -- the matrix ------------------------------------------------------------

DIFFERENT: dict[str, Pair] = {
    "overrides: yarn": started(hf_overrides={"rope_parameters": YARN}),
    "overrides: rope theta": started(hf_overrides={"rope_parameters": {"rope_type": "default", "rope_theta": 5e5}}),
    "config: norm epsilon": saved_again(config={"rms_norm_eps": 1e-5}),
    "config: of another folder": configuration_of_another_folder,
    "config: quantisation beside it": edited("quantize_config.json", '{"group_size": 128}', '{"group_size": 64}'),
    "config: code beside it": edited("modeling_tiny.py", "SCALE = 1", "SCALE = 2", trust_remote_code=True),
    "config: revision of the code": started(
        {"trust_remote_code": True, "code_revision": COMMIT_A}, code_revision=COMMIT_B
    ),
    "config: spare quantisation": edited(
        "quantization_config.json", "1", "2", change=assign(model__quantization="inc")
    ),
    "config: a file that an override names": a_file_that_an_override_names,
    "config: the tokenizer of Engram layers": the_tokenizer_of_engram_layers,
    "config: of an encoder in a subfolder": the_configuration_of_an_encoder,
    "config: the mask of a draft": edited("mask_embedding.pt", "1", "2"),
    "by_length: Llama 4's generation_config.json": llama4_by_its_generation_config,
    "by_length: long factors": lambda m: started(max_model_len=256)(make_model(m, config=LONG)),
    "by_length: fitted to the memory": llama4_fitted_to_the_memory,
    "architecture: that of transformers": started(model_impl="transformers"),
    "quantization: while loading": decided(model__quantization="fp8"),
    "dtype: of the model, not of the cache": decided(model__dtype=torch.bfloat16),
    "releases: of the engine": patched(versions, "_release", lambda name: f"{name} of another day"),
    "weights: layers in the middle": layers_in_the_middle,
    "weights: a part of a large tensor": a_mebibyte_in_a_large_tensor,
    "weights: a few values of a large checkpoint": a_few_values_in_a_large_checkpoint,
    "weights: a shard that only the streamer reads": a_shard_that_only_the_streamer_reads,
    "weights: two tensors swapped": two_tensors_swapped,
    "weights: same bits, other type": saved_again(weights={n: t.view(torch.int32) for n, t in tensors().items()}),
    "weights: metadata": saved_again(metadata={"format": "pt", "torchao": "int8"}),
    "weights: another shard by the index": another_shard_by_the_index,
    "weights: bin": only("pytorch_model.bin", save_archive),
    "weights: old pt": only("model.pt", functools.partial(save_archive, _use_new_zipfile_serialization=False)),
    "weights: pth": only("model.pth", save_archive),
    "weights: tensors": only("model.tensors", save_bytes),
    "weights: safetensors in a subfolder": only("part/model.safetensors", save_tensors),
    "weights: pth in a subfolder": only("part/model.pth", save_bytes),
    "weights: gguf": a_single_gguf_file,
    "weights: others under the same version": saved_again(VERSION_1, weights=tensors(seed=1)),
    "weights: another version": started(VERSION_1, settings={"weights_version": "2"}),
    "weights: shards written by a loader": started(load_format="sharded_state"),
    "weights: what a loader reads": what_a_loader_is_told_to_read,
    "weights: random": started(load_format="dummy"),
    "weights: a file put into a snapshot": a_file_put_into_a_snapshot,
    "weights: a push to the Hub": a_push_to_the_hub,
    "weights: commits that only the configuration knows": commits_in("model__hf_config___commit_hash"),
    "weights: commits that were asked for": commits_in("model__revision"),
    "cache: type": started(FP8, kv_cache_dtype="fp8_e5m2"),
    "cache: fp8 of ROCm": patched(type(current_platform), "fp8_dtype", lambda _: torch.float8_e4m3fnuz, **FP8),
    "cache: layers that are not quantised": decided(FP8, cache__kv_cache_dtype_skip_layers=["1"]),
    "cache: layout": started(change=layout("BLHNC")),
    "cache: the indexer's type": decided(attention__indexer_kv_dtype="fp8"),
    "cache: what a row holds": started({"change": layers("ab", num_kv_heads=2)}, change=layers("ab", head_size=16)),
    "layers: order": started({"change": layers("ab")}, change=layers("ba")),
    "blocks: hash algorithm": started(prefix_caching_hash_algo="sha256_cbor"),
    "classes: overridden": decided(model__model_class_overrides={"LlamaForCausalLM": "elsewhere:Llama"}),
    "multimodal: size of images": decided(model__multimodal_config=SMALL_IMAGES),
    "machine: platform": patched(type(current_platform), "device_name", "cuda"),
    "machine: backend of a plugin": decided(attention__backend=PLUGIN),
    "tp: shards of heads": decided(parallel__tensor_parallel_size=2),
    "tp: how context ranks interleave tokens": started({"change": interleaved(1)}, change=interleaved(2)),
    # Staged transfers put one head after the other; the store reads one layer after the other.
    "tp: order": started({"change": layout("LBHNC"), "heads": Heads(2, 1)}, settings={"transfer_mode": "direct"}),
    "draft: or none": lambda m: started(**draft("draft_model", model=str(make_model(m.parent / "d"))))(m),
    **{f"draft: {how}": functools.partial(weights_of_the_draft, how) for how in ("draft_model", "eagle", "eagle3")},
    # The draft is in the served checkpoint. Its layers write a cache only if it is used.
    "draft: mtp": lambda m: started(**draft("mtp"))(make_model(m, config=MTP)),
    "adapters: how they are applied": started({"enable_lora": True}, lora_dtype="bfloat16"),
    "others: options of a platform plugin": started(additional_config={"fused_rope": True}),
    "integrity: checksums": checksums_behind_the_bytes,
}
"""Engines under one name that compute different KV. The word before the colon is the fact that tells them apart."""

EQUAL: dict[str, Pair] = {
    "one data parallel group": decided(parallel__data_parallel_size=2, parallel__data_parallel_rank=1),
    "another folder": lambda m: (engine_facts(m), engine_facts(make_model(m.parent / "elsewhere" / "n"))),
    "the default backend by name": started(attention_backend="CPU_ATTN"),
    "online and offline": online_and_offline,
    "snapshots of two hosts": snapshots_of_two_hosts,
    "limits": started(max_num_seqs=7, max_num_batched_tokens=777, gpu_memory_utilization=0.3, max_model_len=96),
    "other settings of vLLM": started(served_model_name="other", seed=7, enable_lora=True),
    "our settings": started(settings={"master_server_address": "10.0.0.7:50051", "staging_bytes": "512MiB"}),
    "the default format by name": started(load_format="safetensors"),
    "tensors in other files": tensors_in_other_files,
    "the default cache type by name": started({"dtype": "bfloat16"}, kv_cache_dtype="bfloat16"),
    "two names of fp8": started(FP8, kv_cache_dtype="fp8_e4m3"),
    "an override that repeats the file": started(hf_overrides={"max_position_embeddings": 4096}),
    "where the configuration came from": saved_again(config={"_name_or_path": "x", "transformers_version": "4.1"}),
    "files that are not served": files_that_are_not_served,
    "speculation without a cache": started(**draft("ngram", prompt_lookup_max=3)),
}
"""Engines that compute the same KV under different names."""


@pytest.mark.parametrize("name", DIFFERENT)
def test_same_name_other_bytes(name: str, model: Path) -> None:
    one, other = DIFFERENT[name](model)
    assert fingerprint(one) != fingerprint(other)
    fact = name.partition(":")[0]
    del one[fact], other[fact]
    assert fingerprint(one) == fingerprint(other), f"something else than {fact} tells these two apart"


@pytest.mark.parametrize("name", EQUAL)
def test_other_name_same_bytes(name: str, model: Path) -> None:
    one, other = EQUAL[name](model)
    assert one == other
    assert fingerprint(one) == fingerprint(other)


def test_every_fact_tells_two_engines_apart(model: Path) -> None:
    """The namespace has no fact that could be left out unnoticed."""
    assert set(engine_facts(model, {"integrity": "crc32c"})) == {name.partition(":")[0] for name in DIFFERENT}


# -- what cannot be identified ---------------------------------------------


def test_weights_that_nothing_identifies_are_refused(model: Path) -> None:
    (model / "model.safetensors").unlink()
    with refuses("weights_version", None):
        engine_facts(model)
    assert engine_facts(model, {"weights_version": "1"})["weights"] == {"version": "1"}


@pytest.mark.parametrize("load_format", ["ipc_cache", "modelexpress", "npcache"])
def test_weights_from_a_copy_that_may_be_older_than_the_files_need_a_version_or_a_commit(model, load_format):
    change = assign(load__load_format=load_format)
    with refuses("weights_version", None, naming=load_format):
        engine_facts(model, change=change)
    assert engine_facts(model, {"weights_version": "1"}, change=change)["weights"]["content"]
    assert engine_facts(make_snapshot(model.parent / "hub", COMMIT_A), change=change)["weights"]["commit"] == COMMIT_A


def test_weights_that_cannot_be_read_are_refused_with_the_file(model, monkeypatch):
    def forbidden(files, **_):  # root may read everything
        raise PermissionError(13, "Permission denied", str(files[0]))

    monkeypatch.setattr(checkpoints, "weights_digest", forbidden)
    with refuses("model", naming="model.safetensors"):
        engine_facts(model)


def shorter(config):
    config.rms_norm_eps = 1e-5
    return config


def test_an_override_by_function_needs_a_version(model: Path) -> None:
    with refuses("hf_overrides", "shorter"):
        engine_facts(model, hf_overrides=shorter)
    assert engine_facts(model, {"weights_version": "1"}, hf_overrides=shorter)["overrides"] == {"function": "shorter"}


# -- every process sees the same -------------------------------------------

IN_ANOTHER_PROCESS = """
import pickle, sys
from kvledger.settings.loading import load_settings
from kvledger.cache.plan import plan_groups
from kvledger.keys import fingerprint
from kvledger.identity.namespace import namespace_facts
config, cache = pickle.load(sys.stdin.buffer)
print(fingerprint(namespace_facts(config, cache, plan_groups(config, cache), load_settings({}, {}))))
"""


@pytest.mark.long
def test_a_rank_in_another_process_computes_the_same(tmp_path: Path) -> None:
    """Also after the model class has changed `hf_config` there, as DeepSeek's and others do when they are built."""
    sent: list[bytes] = []

    def send(config, cache):
        original = dict(config.model_config.hf_config.rope_parameters)
        config.model_config.hf_config.rope_parameters["rope_type"] = "deepseek_yarn"
        config.model_config.hf_config.max_model_len = 64
        sent.append(pickle.dumps((config, cache)))
        config.model_config.hf_config.rope_parameters.update(original)
        del config.model_config.hf_config.max_model_len

    facts = engine_facts(make_model(tmp_path / "m"), change=send)
    run = subprocess.run([sys.executable, "-c", IN_ANOTHER_PROCESS], input=sent[0], capture_output=True, check=False)
    assert run.returncode == 0, run.stderr.decode()[-2000:]
    assert run.stdout.decode().split()[-1] == fingerprint(facts)
