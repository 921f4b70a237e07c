"""An engine that keeps data per token beside the KV cache stores blocks, and loads none."""

import copy
import dataclasses

import pytest
from vllm.config import AuxOutputConfig, VllmConfig
from vllm.v1.engine import EngineCoreOutput

from kvledger.cache.token_data import HARMLESS_SECTIONS
from kvledger_conformance.engine.compat import RELEASE
from tests.support.live import PROMPT, FaultyConnector

pytestmark = pytest.mark.vllm_interface


class WithRoutedExperts(FaultyConnector):
    """Only the connector sees the switch: vLLM needs a model with experts and its second model runner for it."""

    def __init__(self, vllm_config, role, kv_cache_config):
        config = copy.copy(vllm_config)
        config.aux_output_config = AuxOutputConfig(enable_return_routed_experts=True)
        super().__init__(config, role, kv_cache_config)


def test_an_engine_that_returns_routed_experts_stores_and_does_not_load(engines):
    engines(connector=WithRoutedExperts).serve("cold", PROMPT)
    second = engines(connector=WithRoutedExperts)
    assert second.serve("same", PROMPT) == 0
    second.assert_right()
    assert engines().serve("usual", PROMPT) == 16


def test_every_section_and_output_of_this_vllm_is_known():
    """If this fails, find out whether the new feature needs data of cached prompt tokens (`cache/token_data.py`)."""
    sections = {field.name for field in dataclasses.fields(VllmConfig) if field.name.endswith("_config")}
    assert sections - HARMLESS_SECTIONS == {"aux_output_config"}
    of_prompt_tokens = {"routed_experts", "new_prompt_logprobs_tensors", "prompt_token_id_logprobs", "pooling_output"}
    of_prompt_tokens |= {"aux_objects"} if RELEASE >= (0, 36) else set()  # only with aux_output_config
    others = {
        "request_id", "new_token_ids", "new_logprobs", "finish_reason", "stop_reason", "events", "kv_transfer_params",
        "ec_transfer_params", "trace_headers", "prefill_stats", "num_nans_in_logits", "mm_cache_miss_hashes",
        "new_sampling_mask", "spec_decode_metrics", "error", "watermarking",
    }  # fmt: skip
    assert set(EngineCoreOutput.__struct_fields__) - others == of_prompt_tokens
