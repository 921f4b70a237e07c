"""A real engine computes NaN for one request of a batch. That request leaves no KV behind, and its neighbours keep theirs.
The hit of such a request is computed again.

On a CPU, the conversion to FP8 turns NaN into 448. So the cache holds no NaN, and only one row of the model's output does.
"""

import random
import shutil
from pathlib import Path

import pytest

from harness.model import default_model
from harness.serving import NAME
from kvledger.observe import metrics
from tests.support.families import OWN, UNTIED
from tests.support.releases import since
from tests.support.tiny_servers import TinyModel

pytestmark = [
    pytest.mark.usefixtures("forked_engines"),
    pytest.mark.vllm_interface,
    pytest.mark.covers("impl/kvledger/vllm_glue/nan_outputs.py"),
]

NAN_TOKEN = 77
BEFORE, FAULTY, AFTER = (random.Random(seed).choices(range(100, 40000), k=100) for seed in range(3))
FAULTY[40] = NAN_TOKEN
WHOLE_BLOCKS = 96
VARIABLES = {
    "VLLM_SERVER_DEV_MODE": "1",  # for the reset of vLLM's own cache
    "KVLEDGER_GLOBAL_SEGMENT_SIZE": "64MiB",
    "KVLEDGER_DECLINE_SLOW_LOADS": "false",  # a tiny model computes faster than it loads
}
FP8 = "--kv-cache-dtype=fp8"
CASES = {
    "fp8": ([FP8], {}),
    "chunks": ([FP8, "--long-prefill-token-threshold=48"], {}),
    "direct transfers": ([], {"KVLEDGER_TRANSFER_MODE": "direct"}),
    "two stages": ([FP8, "--pipeline-parallel-size=2"], {}),
    "two ranks": ([FP8, "--tensor-parallel-size=2"], {}),
    "pooling": ([FP8, "--runner=pooling", "--convert=embed"], {}),
}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """The embedding of `NAN_TOKEN` is NaN."""
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    folder = tmp_path_factory.mktemp("model")
    llama = LlamaForCausalLM(LlamaConfig(**UNTIED, num_hidden_layers=2))
    llama.model.embed_tokens.weight.data[NAN_TOKEN] = torch.nan
    llama.save_pretrained(folder)
    for file in default_model(1).iterdir():
        if file.name not in OWN:
            shutil.copy(file, folder)
    return TinyModel(folder, "bfloat16")


def hit_tokens(served, name, *prompts):
    """The prompts arrive together. Returns the sum of their hits, in vLLM's own cache and in the store."""
    counters = "vllm:prefix_cache_hits_total", "vllm:external_prefix_cache_hits_total"
    before = sum(map(served.total, counters))
    if name == "pooling":
        served.call("/v1/embeddings", {"model": NAME, "input": prompts, "encoding_format": "base64"})
    else:
        served.call("/v1/completions", {"model": NAME, "prompt": prompts, "max_tokens": 1})
    served.await_idle()
    return sum(map(served.total, counters)) - before


MARKS = {
    "fp8": pytest.mark.short,
    "two stages": since(35),  # before, the second stage fails on a CPU, also without a connector
}


@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name, ())) for name in CASES])
def test_only_the_request_with_nan_leaves_no_kv(model, name, environment, tmp_path):
    flags, settings = CASES[name]
    if FP8 in flags and "avx512f" not in Path("/proc/cpuinfo").read_text():
        pytest.skip("vLLM's FP8 cache needs a CPU with AVX-512")
    with model.serving(tmp_path / "engine.log", environment | VARIABLES | settings, *flags) as served:
        assert hit_tokens(served, name, BEFORE, FAULTY, AFTER) == 0
        assert hit_tokens(served, name, FAULTY) == 0, "wrong KV"
        served.forget()
        assert hit_tokens(served, name, BEFORE, AFTER) == 2 * WHOLE_BLOCKS
        assert served.total(metrics.FAULTS.full_name, fault="NaN in KV") == 2

        assert hit_tokens(served, name, [*BEFORE, NAN_TOKEN]) == WHOLE_BLOCKS
        assert hit_tokens(served, name, BEFORE) == 0, "wrong KV"
        assert hit_tokens(served, name, AFTER) == WHOLE_BLOCKS
