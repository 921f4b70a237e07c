"""Real engines with a tiny model, where vLLM changes something that no hook tells of.

Each engine is a process: `python -m tests.e2e.test_changed_engine FUNCTION FOLDER MASTER ARGUMENT`.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvledger.local_store.attachment import running_local_store

pytestmark = pytest.mark.usefixtures("forked_engines")

SIZES = {
    "hidden_size": 128,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "vocab_size": 256,
}
FP8 = {"type": "float", "num_bits": 8, "strategy": "tensor", "symmetric": True, "dynamic": False}
ENVIRONMENT = {
    "VLLM_NO_USAGE_STATS": "1",
    "HF_HUB_OFFLINE": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_LOGGING_LEVEL": "INFO",
}


@pytest.fixture
def run(tmp_path):
    """Runs a function of this file with an engine, and returns its output."""

    def run(function, argument):
        command = [sys.executable, "-m", __spec__.name, function.__name__, tmp_path, store.master_address, argument]
        environment = os.environ | ENVIRONMENT | {"PYTHONPATH": os.pathsep.join(sys.path)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=400, check=False)
        assert done.returncode == 0, (done.stdout + done.stderr)[-4000:]
        return done.stdout + done.stderr

    with running_local_store(tmp_path / "store", 64 << 20) as store:
        yield run


def engine(folder, master, **arguments):
    from vllm import LLM

    extra = {"master_server_address": master, "mode": "standalone-store"}
    config = {"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both", "kv_connector_extra_config": extra}
    small = {"max_model_len": 160, "max_num_batched_tokens": 160, "max_num_seqs": 2, "kv_cache_memory_bytes": 16 << 20}
    usual = {"dtype": "bfloat16", "block_size": 32, "enforce_eager": True, "skip_tokenizer_init": True}
    return LLM(str(folder / "model"), kv_transfer_config=config, **small, **usual, **arguments)


def start(folder, master, executor):
    engine(folder, master, load_format="dummy", distributed_executor_backend=executor).llm_engine.engine_core.shutdown()


@pytest.mark.skipif("avx512f" not in Path("/proc/cpuinfo").read_text(), reason="vLLM needs AVX-512 for FP8 KV on a CPU")
def test_a_checkpoint_with_fp8_kv_has_one_namespace_in_one_process_and_in_several(run, tmp_path):
    scheme = {"quant_method": "compressed-tensors", "format": "float-quantized", "config_groups": {}, "ignore": []}
    config = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", **SIZES}
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config.json").write_text(
        json.dumps(config | {"quantization_config": scheme | {"kv_cache_scheme": FP8}})
    )
    namespaces = re.findall(r"kvledger: namespace (\w+)", run(start, "mp") + run(start, "uni"))
    assert (len(namespaces), len(set(namespaces))) == (4, 1)


def change(folder, master, _):
    from vllm import SamplingParams
    from vllm.lora.request import LoRARequest

    from kvledger_conformance.engine.compat import RELEASE

    llm = engine(folder, master, enable_lora=True, max_lora_rank=8)
    params, prompt = (
        SamplingParams(temperature=0, max_tokens=2, detokenize=False),
        {"prompt_token_ids": [*range(10, 110)]},
    )
    old, new = (LoRARequest("style", 1, str(folder / version)) for version in ("v1", "v2"))

    def from_the_store(lora):
        """Cached tokens of the prompt, after all stores have ended and vLLM has emptied its own cache."""
        while llm.llm_engine.engine_core.engine_core.scheduler.has_requests():
            llm.llm_engine.step()
        assert llm.reset_prefix_cache()
        return llm.generate(prompt, params, lora_request=lora, use_tqdm=False)[0].num_cached_tokens

    llm.llm_engine.add_lora(old)
    llm.llm_engine.add_request("waits", prompt, params, lora_request=old)
    llm.llm_engine.add_lora(LoRARequest("style", 1, new.lora_path, load_inplace=True))
    assert RELEASE >= (0, 35) or from_the_store(old) == 0  # later releases refuse the old path
    assert [from_the_store(lora) for lora in (new, new, None, None)] == [0, 96, 0, 96]
    if RELEASE >= (0, 35):  # earlier releases refuse another model here
        llm.collective_rpc("update_config", args=({"model_config": {"model": str(folder / "retrained")}},))
    llm.collective_rpc("reload_weights")
    assert from_the_store(None) == 0
    llm.llm_engine.engine_core.shutdown()


def test_an_engine_stops_sharing_what_a_new_adapter_or_new_weights_have_changed(run, tmp_path):
    import torch
    import transformers
    from safetensors.torch import save_file

    torch.manual_seed(0)
    for name in ("model", "retrained"):
        transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES)).save_pretrained(tmp_path / name)
    for version in ("v1", "v2"):
        (tmp_path / version).mkdir()
        name = "base_model.model.model.layers.0.self_attn.k_proj.lora"
        tensors = {f"{name}_A.weight": torch.randn(8, 128), f"{name}_B.weight": torch.randn(128, 8)}
        save_file(tensors, tmp_path / version / "adapter_model.safetensors")
        about = {"r": 8, "lora_alpha": 8, "target_modules": ["k_proj"], "peft_type": "LORA"}
        (tmp_path / version / "adapter_config.json").write_text(json.dumps(about))
    log = run(change, "")
    assert "another adapter that has the same number" in log
    assert log.count("this engine now shares with nobody") == 1


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
