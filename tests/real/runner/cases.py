"""The engines under test, and their prompts. The models are tiny, and have random weights."""

import random
from dataclasses import dataclass, field

from tests.support import families

LOGS = "TEST_RUNNER_LOGS"
"""The variable with the folder for the logs of `watched.py`."""
MOST_BLOCKS = "TEST_MOST_BLOCKS"
"""The variable with the largest number of blocks in an engine's KV cache."""
LOSES_AN_OBJECT = "loses-an-object"
VOCABULARY = 512
"""The interpreter's time for sampling grows with the vocabulary."""
WINDOW = 32
MANY_BLOCKS = 200
FLAGS = {
    "skip_tokenizer_init": True,
    "dtype": "float32",  # the interpreter has no bfloat16
    "block_size": 16,  # with the default of 64, each prompt would need four times the tokens
    "max_model_len": 128,
    "max_num_seqs": 4,
    "max_num_batched_tokens": 96,
}


def tokens(seed, count):
    return random.Random(seed).choices(range(VOCABULARY), k=count)


SAVED = [tokens(seed, count) for seed, count in enumerate((40, 110, 70, 60, 61, 59, 90))]
"""The first engine saves these prompts. The second is longer than a step, and three end just before a block does."""


NAN_TOKEN = VOCABULARY - 1
"""In the model "llama-with-nan", this token's embedding is NaN."""
USUAL_SCENES = ("hit", "failed_load", "preemption")


@dataclass(frozen=True)
class Case:
    model: str
    few_blocks: int
    """The cache of the restarted engine, in which four requests do not fit."""
    flags: dict = field(default_factory=dict)
    has_eagle: bool = False
    scenes: tuple[str, ...] = USUAL_SCENES
    """The methods of `engine.Story` that run after the restart."""
    settings: dict = field(default_factory=dict)


NGRAM = {"method": "ngram_gpu", "num_speculative_tokens": 2, "prompt_lookup_min": 1, "prompt_lookup_max": 2}
CASES = {
    "hybrid": Case("hybrid", 18),
    "two ranks": Case("hybrid", 18, {"tensor_parallel_size": 2}),
    "sliding windows": Case("windows", 32),
    "draft": Case("llama", 12, has_eagle=True, scenes=(*USUAL_SCENES, "hit_behind_a_request")),
    "hybrid with a draft": Case("repeating-hybrid", 14, {"speculative_config": NGRAM}),
    "streaming input": Case("llama", 14, scenes=("streaming_input",)),
    "priorities": Case("llama", 14, {"scheduling_policy": "priority"}, scenes=("priorities",)),
    "pause": Case("llama", 14, has_eagle=True, scenes=("pause",)),
    "no local prefix cache": Case("llama", 14, {"enable_prefix_caching": False}),
    "pipeline": Case("hybrid-for-two-stages", 18, {"pipeline_parallel_size": 2}),
    "hits within a block": Case("hybrid", 18, {"prefix_match_unit": 4}),
    # With vLLM's compiled operators for CPUs, this model's answers differ from those of Transformers, also without a connector.
    "MLA": Case("mla", 14, {"compilation_config": {"custom_ops": ["none"]}}),
}
WRITE_BACK = Case("llama", 24, scenes=("write_back",), settings={"write_policy": "write_back"})
WITH_NAN = Case("llama-with-nan", MANY_BLOCKS, scenes=("nan",))


def llama_with_nan():
    model = families.llama()
    model.model.embed_tokens.weight.data[NAN_TOKEN] = float("nan")
    return model


def hybrid(stages=1):
    """One layer of Mamba-2 and one of attention, for each pipeline stage."""
    from transformers import GraniteMoeHybridForCausalLM

    config = families.granite4().config
    config.layer_types = config.layer_types[1:3] * stages
    config.num_hidden_layers = len(config.layer_types)
    config.mamba_d_state = 4  # a state then fits into a block of 16 tokens
    return GraniteMoeHybridForCausalLM(config)


def repeating_hybrid():
    """It says only the tokens 0 and 1, so an n-gram draft is often right."""
    model = hybrid()
    head = model.lm_head.weight.data
    head[1] = -head[0]
    head[2:] = 0
    return model


def windows():
    model = families.gemma3()
    model.config.sliding_window = WINDOW
    return model


def mla():
    from transformers import DeepseekV3Config, DeepseekV3ForCausalLM

    sizes = {name: value for name, value in families.UNTIED.items() if name != "head_dim"}
    config = DeepseekV3Config(
        **sizes | {"num_key_value_heads": sizes["num_attention_heads"]},
        num_hidden_layers=1,
        first_k_dense_replace=1,
        q_lora_rank=None,
        initializer_range=0.3,
    )
    return DeepseekV3ForCausalLM(config)


MODELS = {
    "llama": families.llama,
    "llama-with-nan": llama_with_nan,
    "hybrid": hybrid,
    "hybrid-for-two-stages": lambda: hybrid(stages=2),
    "repeating-hybrid": repeating_hybrid,
    "windows": windows,
    "mla": mla,
}


def make_model(name, folder):
    import torch

    torch.manual_seed(0)
    model = MODELS[name]()
    model.resize_token_embeddings(VOCABULARY)
    model.float().save_pretrained(folder)
