"""Makes vLLM's request from a turn, as the front end does. The pictures have no pixels, and the adapters have one tensor."""

import copy
import dataclasses
import functools
import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import xgrammar
from safetensors.torch import save_file
from vllm import SamplingParams
from vllm.lora.request import LoRARequest
from vllm.multimodal.inputs import MultiModalFeatureSpec, MultiModalKwargsItem, PlaceholderRange
from vllm.sampling_params import StructuredOutputsParams
from vllm.v1.core.encoder_cache_manager import EncoderCacheManager
from vllm.v1.request import Request
from vllm.v1.structured_output.backend_xgrammar import XgrammarGrammar

from kvledger.identity.media import HEADER
from tests.simulated.generated.story import STOP_TOKEN, TENSOR_ADAPTER, WORDS, Turn, cache_salt, is_picture
from tests.simulated.published.engine import Engine
from tests.simulated.published.model import Model

PLACEHOLDER = 9
"""The token that vLLM sees in place of each token of a picture."""
UNUSED_TOKENS = 50
"""An answer with a stop token ends so far before its limit."""
GRAMMARS = {"fits": "a*", "rejects": "a?", "invalid": "("}
"""Each word is the letter a."""


def start_engine(model: Model) -> Engine:
    """The catalog's models have no image encoder, so the scheduler gets its budget for pictures here."""
    engine = Engine(model)
    config = model.config.scheduler_config
    engine.scheduler.max_num_encoder_input_tokens = config.max_num_encoder_input_tokens
    engine.scheduler.encoder_cache_manager = EncoderCacheManager(config.encoder_cache_size)
    return engine


def with_prefix_caching(model: Model) -> Model:
    config = copy.copy(model.config)
    config.cache_config = copy.copy(config.cache_config)
    config.cache_config.enable_prefix_caching = True
    return dataclasses.replace(model, config=config, later_stages=tuple(map(with_prefix_caching, model.later_stages)))


def make_request(
    model: Model, turn: Turn, prompt: list[int], hasher: Callable | None, request_id: str = "probe", **transfer: Any
) -> Request:
    """`transfer` becomes the request's `kv_transfer_params`."""
    # vLLM 0.36 raises IndexError if it shall report a hit that ends within a block.
    report_mode = "full" if model.hash_tokens == model.common_block_tokens else "incremental"
    sampling = SamplingParams(
        max_tokens=turn.answer + (UNUSED_TOKENS if turn.stop_token else 0),
        stop_token_ids=[STOP_TOKEN],
        skip_reading_prefix_cache=turn.skips_cache,
        structured_outputs=turn.grammar and StructuredOutputsParams(regex=GRAMMARS[turn.grammar]),
        extra_args={"kv_transfer_params": transfer or None, "kv_cache_report_mode": report_mode},
    )
    pictures = _pictures(prompt)
    return Request(
        request_id,
        [PLACEHOLDER if is_picture(token) else token for token in prompt] if pictures else prompt,
        sampling,
        None,
        mm_features=pictures,
        trace_headers={HEADER: "1" * len(pictures)} if pictures else None,
        lora_request=_adapter(model.config.model_config.model, turn.adapter) if turn.adapter else None,
        cache_salt=cache_salt(turn.salt),
        priority=turn.priority,
        resumable=turn.streams is not None,
        block_hasher=hasher,
    )


def _pictures(prompt: list[int]) -> list[MultiModalFeatureSpec]:
    pictures = []
    offset = 0
    for token, run in itertools.groupby(prompt) if is_picture(max(prompt)) else ():
        length = len(list(run))
        if is_picture(token):
            place = PlaceholderRange(offset, length)
            pictures.append(MultiModalFeatureSpec(MultiModalKwargsItem({}), "image", f"picture {token}", place))
        offset += length
    return pictures


def _adapter(model_folder: str, number: int) -> LoRARequest:
    folder = Path(model_folder).with_name(f"adapter-{number}")
    if number != TENSOR_ADAPTER and not folder.exists():
        folder.mkdir()
        save_file({"lora_A": torch.full([4], number)}, folder / "adapter_model.safetensors")
    return LoRARequest(folder.name, number, str(folder))


def compile_grammar(model: Model, name: str) -> XgrammarGrammar:
    """Raises RuntimeError for the invalid grammar."""
    size = model.config.model_config.get_vocab_size()
    compiled = _compiler(size).compile_regex(GRAMMARS[name])
    return XgrammarGrammar(size, xgrammar.GrammarMatcher(compiled), compiled)


@functools.cache
def _compiler(size: int) -> xgrammar.GrammarCompiler:
    words = xgrammar.TokenizerInfo(["a"] * WORDS.stop, vocab_size=size, stop_token_ids=[STOP_TOKEN])
    return xgrammar.GrammarCompiler(words, max_threads=1)
