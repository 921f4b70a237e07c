"""Real engines with small models, where vLLM changes something that no hook tells of.

Each engine is a process: `python -m tests.real.e2e.test_changed_engine FUNCTION FOLDER MASTER ARGUMENT`.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from harness.model import default_model
from harness.store_secret import store_secret
from kvledger.local_store.attachment import running_local_store
from tests.support.processes import wait_until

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

    extra = {"master_server_address": master, "mode": "standalone-store", "store_secret": store_secret()}
    config = {"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both", "kv_connector_extra_config": extra}
    small = {"max_model_len": 160, "max_num_batched_tokens": 160, "max_num_seqs": 2, "kv_cache_memory_bytes": 16 << 20}
    usual = {"dtype": "bfloat16", "block_size": 32, "enforce_eager": True, "skip_tokenizer_init": True}
    return LLM(str(folder / "model"), kv_transfer_config=config, **small | usual | arguments)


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
    assert (len(namespaces), len(set(namespaces))) == (2, 1), (
        "a process with another namespace would log a further line"
    )


def reset_at_once(folder, master, own_process):
    from vllm import SamplingParams

    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = own_process
    llm = engine(folder, master, load_format="dummy")
    loop = llm.llm_engine
    for first in range(10):
        prompt = {"prompt_token_ids": [*range(first, first + 100)]}
        llm.generate(prompt, SamplingParams(max_tokens=1, detokenize=False), use_tqdm=False)
        assert llm.reset_prefix_cache()
        params = SamplingParams(max_tokens=40, ignore_eos=True, detokenize=False)
        loop.add_request(str(first), {"prompt_token_ids": [*range(first + 100, first + 200)]}, params)
        outputs = loop.step()
        assert llm.reset_prefix_cache(reset_running_requests=True)
        while loop.has_unfinished_requests():
            outputs += loop.step()
        assert len(outputs[-1].outputs[0].token_ids) == 40
    loop.engine_core.shutdown()


@pytest.mark.parametrize("own_process", ["0", "1"])
def test_a_reset_succeeds_right_after_a_prompt_and_loses_no_token(run, tmp_path, own_process):
    (tmp_path / "model").mkdir()
    config = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", **SIZES}
    (tmp_path / "model/config.json").write_text(json.dumps(config))
    run(reset_at_once, own_process)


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
    else:
        (folder / "retrained/model.safetensors").replace(folder / "model/model.safetensors")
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
    # The CPU decides whether vLLM packs bfloat16 weights.
    assert log.count("this engine now shares with nobody") + log.count("the weights have changed") == 1


def take_back(folder, master, _):
    from vllm import SamplingParams
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    crowded = {"max_model_len": 448, "max_num_batched_tokens": 192, "num_gpu_blocks_override": 16}
    by_priority = {"scheduling_policy": "priority", "long_prefill_token_threshold": 96}
    llm = engine(folder, master, dtype="float32", skip_tokenizer_init=False, **crowded, **by_priority)
    loop = llm.llm_engine
    scheduler = loop.engine_core.engine_core.scheduler
    encode = llm.get_tokenizer().encode
    filler = encode("The weather was mild that week, and the river carried leaves past the old mill. " * 30)
    fact = encode(" The secret number is 4817. Remember it.")
    question = encode(" As we said above, the secret number is")
    document = {"prompt_token_ids": [*filler[:306], *fact, *filler[:102], *question]}
    greedy = SamplingParams(temperature=0, max_tokens=6)

    loop.add_request("document", document, greedy, priority=1)
    while not scheduler.running:
        loop.step()
    no_lookup = {"kv_transfer_params": {"kvledger": {"load": False}}}  # so it joins the very next step
    urgent = SamplingParams(max_tokens=2, ignore_eos=True, extra_args=no_lookup)
    loop.add_request("urgent", {"prompt_token_ids": list(range(1000, 1096))}, urgent)
    answers = {}
    while scheduler.has_requests():
        answers |= {output.request_id: output.outputs[0].text for output in loop.step()}
    assert "4817" in answers["document"], "wrong answer"
    assert "step taken back" in scheduler.connector.snapshot()["faults"]

    assert llm.reset_prefix_cache()
    (again,) = llm.generate(document, greedy, use_tqdm=False)
    assert (again.num_cached_tokens, again.outputs[0].text) == (416, answers["document"]), "wrong answer"

    # This engine steps only within `generate`, and the request's only step is its last step.
    last = {"prompt_token_ids": list(range(2000, 2065))}
    llm.generate(last, SamplingParams(max_tokens=1), use_tqdm=False)
    assert not get_kv_transfer_group().rank_side.view().held
    wait_until(lambda: not loop.step() and not scheduler.has_requests())
    assert llm.reset_prefix_cache()
    assert llm.generate(last, greedy, use_tqdm=False)[0].num_cached_tokens == 64
    loop.engine_core.shutdown()


def test_a_step_that_vllm_takes_back_changes_no_answer_and_the_last_step_is_saved(run, tmp_path):
    (tmp_path / "model").symlink_to(default_model(1))
    run(take_back, "")


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
