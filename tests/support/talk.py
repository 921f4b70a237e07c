"""One real engine that answers prompts one after the other: `python -m tests.support.talk ORDER.json RESULT.json`.

Its hits may end within a block. Before 0.34 vLLM copies only a part of such a block (vLLM #55112), so it is patched here.
"""

import time
from collections.abc import Iterable
from typing import Any

import torch
import vllm
from vllm.v1.worker import utils

from harness.progress import Progress, child_main

PART = utils.copy_kv_cache_blocks_inplace


def copy_all(caches: Iterable[torch.Tensor], *rest: Any) -> None:
    """The largest view of each block's memory first: the others are skipped."""
    PART(sorted(caches, key=lambda cache: -cache[0].nbytes), *rest)


if vllm.__version_tuple__[:2] < (0, 34):
    utils.copy_kv_cache_blocks_inplace = copy_all

from vllm import LLM, SamplingParams  # noqa: E402 - what they import takes the mended function along


def run(order: dict[str, Any], _progress: Progress) -> dict[str, Any]:
    llm = LLM(
        dtype="float32", max_model_len=2048, num_gpu_blocks_override=60, max_num_seqs=2, enforce_eager=True, seed=0,
        skip_tokenizer_init=True, prefix_cache_retention_interval=None, **order["engine"],
    )  # fmt: skip
    core: Any = llm.llm_engine.engine_core.engine_core
    core.scheduler.max_num_scheduled_tokens = 100  # vLLM's Mamba-2 for CPU keeps no state within a longer step
    params = SamplingParams(temperature=0.0, max_tokens=24, ignore_eos=True, detokenize=False)
    answers = [llm.generate({"prompt_token_ids": p}, params, use_tqdm=False)[0] for p in order["prompts"]]
    while core.scheduler.has_requests():
        llm.llm_engine.step()
        time.sleep(0.001)
    connector = core.scheduler.connector
    result = {
        "tokens": [list(answer.outputs[0].token_ids) for answer in answers],
        "cached": [answer.num_cached_tokens for answer in answers],
        "snapshot": connector.snapshot() if connector is not None else {},
    }
    core.shutdown()
    return result


child_main(run)
