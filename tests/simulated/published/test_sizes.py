"""`kvledger plan --model` has the sizes that vLLM's caches take in a real store."""

import json

import pytest

from kvledger.analysis.sizing.models import model_sizes
from tests.simulated.published.catalog import Deployment, config_of
from tests.simulated.published.client import running_trials
from tests.simulated.published.table import stored_bytes
from tests.support.releases import since

pytestmark = since(35)
SMALL = {
    "dtype": "bfloat16",
    "num_hidden_layers": 14,  # no multiple of a pattern, so vLLM pads the cache groups
    "hidden_size": 1024,
    "intermediate_size": 1024,
    "num_attention_heads": 16,
    "num_key_value_heads": 4,
    "max_position_embeddings": 32768,
}
WIDE = SMALL | {"head_dim": 128}
LINEAR = {
    name: value
    for name, value in config_of("Qwen3.5 397B")["text_config"].items()
    if name.startswith(("linear", "mamba"))
}
MODELOPT = {
    "quant_method": "modelopt",
    "quant_algo": "FP8",
    "kv_cache_scheme": {"dynamic": False, "num_bits": 8, "type": "float"},
}
CONFIGS = {
    "LlamaForCausalLM": SMALL | {"model_type": "llama", "quantization_config": MODELOPT},
    "MistralForCausalLM": WIDE | {"model_type": "mistral", "sliding_window": None},
    "MixtralForCausalLM": SMALL | {"model_type": "mixtral"},
    "Glm4MoeForCausalLM": WIDE | {"model_type": "glm4_moe"},
    "Qwen2ForCausalLM": SMALL | {"model_type": "qwen2", "sliding_window": 4096, "use_sliding_window": False},
    "Qwen3ForCausalLM": WIDE | {"model_type": "qwen3", "dtype": "float32"},
    "Gemma3ForCausalLM": WIDE | {"model_type": "gemma3_text", "sliding_window": 512},
    "Qwen3VLForConditionalGeneration": {
        "model_type": "qwen3_vl",
        "text_config": WIDE | {"model_type": "qwen3_vl_text"},
    },
    "Qwen3_5ForConditionalGeneration": {
        "model_type": "qwen3_5",
        "text_config": WIDE | LINEAR | {"model_type": "qwen3_5_text"},
    },
    "Qwen3_5MoeForConditionalGeneration": {"dtype": "bfloat16"} | config_of("Qwen3.5 397B"),
}
"""The architectures that no recipe serves without a draft. `tests/unit/analysis/sizing/test_models.py` compares the others."""


@pytest.fixture(scope="module")
def trials(tmp_path_factory):
    with running_trials(tmp_path_factory.mktemp("sizes")) as trials:
        yield trials


@pytest.mark.parametrize("architecture", CONFIGS)
def test_calculated_sizes_are_the_stored_sizes(trials, tmp_path, architecture):
    config = CONFIGS[architecture] | {"architectures": [architecture]}
    (tmp_path / "config.json").write_text(json.dumps(config))
    sizes = model_sizes(str(tmp_path))
    report = trials.ask("store_a_prompt", Deployment("Llama 2 7B", 2), arguments={"config": config})
    assert (sizes.token_bytes, sizes.state_bytes) == pytest.approx(stored_bytes(report), rel=0.01)
