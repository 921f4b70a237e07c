"""What `read_weights` sees in real engines with tiny models.

Each engine is a process: `python -m tests.real.e2e.test_rank_weights FUNCTION FOLDER ARGUMENTS`.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from packaging.version import Version

from kvledger.cli.doctor import vllm_version
from kvledger.identity.rank_weights import contents_of, read_adapters, read_weights
from kvledger.identity.tensor_digest import digests_of
from tests.real.e2e.test_changed_engine import ENVIRONMENT
from tests.support import families, pictures

pytestmark = pytest.mark.usefixtures("forked_engines")

RELEASE = Version(vllm_version()).release[:2]
ARGUMENTS = {
    "max_model_len": 256,
    "max_num_batched_tokens": 256,
    "max_num_seqs": 2,
    "kv_cache_memory_bytes": 64 << 20,
    "dtype": "bfloat16",
    "enforce_eager": True,
    "skip_tokenizer_init": True,
    "distributed_executor_backend": "uni",
    "worker_extension_cls": "tests.support.unpacked.Unpacked",
}
LORA = {"enable_lora": True, "max_lora_rank": 8, "max_loras": 2, "max_cpu_loras": 4}


def deepseek(dense_layers=1):
    """Latent attention, with the only sizes that vLLM's CPU kernel takes, shared experts, and a vocabulary with padding."""
    from transformers import DeepseekV2Config, DeepseekV2ForCausalLM

    sizes = {"vocab_size": 250, "hidden_size": 64, "intermediate_size": 64, "moe_intermediate_size": 64}
    experts = {
        "n_routed_experts": 4,
        "num_experts_per_tok": 2,
        "n_group": 1,
        "topk_group": 1,
        "first_k_dense_replace": dense_layers,
    }
    return DeepseekV2ForCausalLM(
        DeepseekV2Config(**sizes, **experts, num_hidden_layers=2, num_attention_heads=2, q_lora_rank=32)
    )


def dense_deepseek():
    """On a CPU, vLLM 0.32 does not pack reloaded experts again. Their bytes then really differ from those of a start."""
    return deepseek(dense_layers=2)


def mixtral():
    """With the code of Transformers, vLLM replaces several forwards of this model by generated code."""
    from transformers import MixtralConfig, MixtralForCausalLM

    return MixtralForCausalLM(MixtralConfig(**families.UNTIED, num_hidden_layers=1, num_local_experts=4))


MODELS = families.MODELS | {build.__name__: build for build in (deepseek, dense_deepseek, mixtral)}


def make(family, folder):
    torch.manual_seed(0)
    if family == "idefics":
        pictures.make_idefics(folder / "model")
    else:
        MODELS[family]().save_pretrained(folder / "model")


def run(function, folder, **arguments):
    """What a function of this file returns for a new engine."""
    command = [sys.executable, "-m", __spec__.name, function.__name__, folder, json.dumps(ARGUMENTS | arguments)]
    environment = os.environ | ENVIRONMENT | {"PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr)[-4000:]
    return json.loads((folder / "result.json").read_text())


def serve(llm, **options):
    from vllm import SamplingParams

    prompts = [{"prompt_token_ids": list(range(10, end))} for end in (20, 60)]
    if llm.model_config.is_multimodal_model:
        prompts.append(pictures.prompt("red"))
    llm.generate(prompts, SamplingParams(temperature=0, max_tokens=4, detokenize=False), use_tqdm=False, **options)


def listing(worker):
    """The reading with all its parts, so that a failure names the part that differs."""
    reading = read_weights(worker)
    assert not reading.unreadable, reading.unreadable
    parts = {"parameters": reading.parameters, "others": reading.others}
    for content in contents_of(worker):
        digests, _ = digests_of(list(content.tensors.values()))
        parts |= content.facts | dict(zip(content.tensors, map(bytes.hex, digests), strict=True))
    return parts


def reading_with_a_flipped_bit(worker, tensor, read=read_weights):
    last = tensor.data[(-1,) * tensor.dim()].view(1).view(torch.uint8)
    last[0] ^= 1
    reading = read(worker)
    last[0] ^= 1
    assert not reading.unreadable, reading.unreadable
    return reading


def fresh(llm, worker, folder):
    return listing(worker)


def served(llm, worker, folder):
    from vllm.model_executor.model_loader.weight_checksum import compute_tensor_digests

    serve(llm)
    before = read_weights(worker)
    for model in (worker.get_model(), worker.get_draft_model() or torch.nn.Module()):
        for name in compute_tensor_digests(model):
            if (parameter := model.get_parameter(name)).numel():
                assert reading_with_a_flipped_bit(worker, parameter).parameters != before.parameters, name
    return listing(worker)


@pytest.mark.parametrize(
    ("family", "arguments", "counted"),
    [
        pytest.param("llama", {}, "_k_scale _k_scale_float impl.scale variance_epsilon", id="dense"),
        pytest.param("mixtral", {"model_impl": "transformers"}, "inv_freq w13_weight", id="transformers"),
        pytest.param(
            "gpt_oss", {"dtype": "float32"}, "cos_sin_cache w13_weight impl.sinks sliding_window top_k", id="experts"
        ),
        pytest.param("deepseek", {}, "W_UK_T W_UV", id="latent"),
        pytest.param("granite4", {}, "conv_weights residual_multiplier", id="mamba"),
        pytest.param("qwen3_next", {}, "A_log", id="delta"),
        pytest.param("gemma3n", {}, "embed_scale", id="static-inputs"),
        pytest.param("idefics", {"skip_tokenizer_init": False}, "patch_embedding.weight", id="pictures"),
    ],
)
def test_an_engine_that_has_served_reads_like_a_new_engine(family, arguments, counted, tmp_path):
    make(family, tmp_path)
    parts = run(served, tmp_path, **arguments)
    assert parts == run(fresh, tmp_path, **arguments, seed=7, max_num_seqs=3, kv_cache_memory_bytes=80 << 20)
    assert [name for name in counted.split() if not any(path.endswith(f".{name}") for path in parts)] == []


def test_a_compiled_engine_that_has_served_reads_like_a_new_engine(tmp_path, monkeypatch):
    """This model may round its rotary table to bfloat16 in its first forward, which changes `others`.

    Engines on a GPU and compiled engines run that forward during their start. Eager CPU engines do not.
    """
    monkeypatch.delenv("TORCHDYNAMO_DISABLE")
    monkeypatch.setenv("VLLM_CACHE_ROOT", str(tmp_path / "cache"))
    make("gpt_oss", tmp_path)
    compiled = {"enforce_eager": False, "compilation_config": {"mode": "DYNAMO_TRACE_ONCE", "backend": "eager"}}
    assert run(served, tmp_path, **compiled) == run(fresh, tmp_path, **compiled)


@pytest.mark.skipif(RELEASE >= (0, 34), reason="vLLM's CPU runner without Triton refuses speculative decoding")
def test_the_draft_counts(tmp_path):
    make("llama", tmp_path)
    draft = families.make_draft(tmp_path / "model", tmp_path / "draft")
    config = {"method": "eagle", "num_speculative_tokens": 2, "model": str(draft)}
    parts = run(served, tmp_path, speculative_config=config)
    assert parts == run(fresh, tmp_path, speculative_config=config)
    assert "draft.model.fc.weight" in parts


def reloaded(llm, worker, folder):
    from safetensors.torch import load_file
    from vllm.config import set_current_vllm_config
    from vllm.model_executor.model_loader import reload

    serve(llm)
    model = worker.get_model()
    with set_current_vllm_config(worker.vllm_config):
        reload.initialize_layerwise_reload(model)
        assert "in the middle of a reload" in read_weights(worker).unreadable
        model.load_weights(load_file(folder / "model/model.safetensors").items())
        reload.finalize_layerwise_reload(model, worker.model_config)
    return listing(worker)


def overwritten(llm, worker, folder):
    """The parameters first get garbage, as after a sleep of level 2."""
    from safetensors.torch import load_file
    from vllm.config import set_current_vllm_config
    from vllm.model_executor.model_loader.utils import process_weights_after_loading

    model = worker.get_model()
    for parameter in model.parameters():
        parameter.data.normal_()
    with set_current_vllm_config(worker.vllm_config):
        model.load_weights(load_file(folder / "model/model.safetensors").items())
        process_weights_after_loading(model, worker.model_config, torch.device("cpu"))
    return listing(worker)


@pytest.mark.parametrize("family", ["llama", "dense_deepseek"])
def test_an_engine_with_dummy_weights_reads_like_any_other_after_a_reload(family, tmp_path):
    make(family, tmp_path)
    from_files = run(fresh, tmp_path)
    assert run(reloaded, tmp_path, load_format="dummy", seed=7) == from_files
    assert run(overwritten, tmp_path, load_format="dummy", seed=8) == from_files


def adapter(folder, number, seed, alpha=8):
    from safetensors.torch import save_file
    from vllm.lora.request import LoRARequest

    from tests.support.workers import drawn

    path = folder / f"adapter{number}"
    path.mkdir()
    name = "base_model.model.model.layers.0.self_attn.k_proj.lora"
    tensors = {f"{name}_A.weight": drawn(seed, 8, 64), f"{name}_B.weight": drawn(seed, 64, 8)}
    save_file(tensors, path / "adapter_model.safetensors")
    about = {"r": 8, "lora_alpha": alpha, "target_modules": ["k_proj"], "peft_type": "LORA"}
    (path / "adapter_config.json").write_text(json.dumps(about))
    return LoRARequest(path.name, number, str(path))


def with_adapters(llm, worker, folder):
    before = listing(worker)
    loras = {number: adapter(folder, number, seed=0) for number in (1, 2)}
    for number in (2, 1):
        serve(llm, lora_request=loras[number])
    manager = worker.get_model().lora_manager
    first = read_adapters(worker).adapters
    assert first[1] == first[2], "neither the number nor the slot counts"
    assert list(manager._registered_adapters.order) == [2, 1]

    stack = manager.modules["model.layers.0.self_attn.qkv_proj"].lora_b_stacked[1]
    changed = reading_with_a_flipped_bit(worker, stack[manager.lora_index_to_id.index(1)], read_adapters).adapters
    assert [changed[number].matches(first[number]) for number in (1, 2)] == [False, True]

    serve(llm, lora_request=adapter(folder, 3, seed=1))
    serve(llm, lora_request=adapter(folder, 4, seed=0, alpha=16))
    later = read_adapters(worker).adapters
    assert later[1] == later[2]
    assert later[1].matches(first[1]), "the adapter has only left its slot"
    assert len({first[1], later[3], later[4]}) == 3
    serve(llm, lora_request=loras[1])
    assert read_adapters(worker, {1}).adapters == {1: first[1]}
    return before, listing(worker)


def test_adapters_have_their_own_digests(tmp_path):
    make("llama", tmp_path)
    before, after = run(with_adapters, tmp_path, **LORA)
    assert before == after


def packed(llm, worker, folder):
    serve(llm, lora_request=adapter(folder, 1, seed=0))
    return read_weights(worker).unreadable, list(read_adapters(worker).adapters)


def test_a_default_cpu_engine_has_packed_weights_and_readable_adapters(tmp_path):
    """vLLM packs float32 on every x86 CPU, and bfloat16 only on some."""
    make("llama", tmp_path)
    cause, adapters = run(packed, tmp_path, worker_extension_cls="", dtype="float32", **LORA)
    assert "vLLM has packed" in cause
    assert adapters == [1]


def main(function, folder, arguments):
    from vllm import LLM

    llm = LLM(str(folder / "model"), **arguments)
    (worker,) = llm.collective_rpc(lambda wrapper: wrapper.worker)
    with torch.no_grad():
        result = function(llm, worker, folder)
    (folder / "result.json").write_text(json.dumps(result))
    llm.llm_engine.engine_core.shutdown()


if __name__ == "__main__":
    main(globals()[sys.argv[1]], Path(sys.argv[2]), json.loads(sys.argv[3]))
