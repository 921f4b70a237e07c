"""A stock vLLM's scheduler and block pool on CPU, without a model: what the scripts beside this file drive.

Needs vLLM 0.32 to 0.36 and nothing else. A script says what arrives, and what the worker answers to a step.
"""

import json
import os
import tempfile
from typing import Any, NoReturn

os.environ |= {"VLLM_LOGGING_LEVEL": "CRITICAL", "VLLM_HOST_IP": "127.0.0.1", "HF_HUB_OFFLINE": "1"}

import torch
import vllm
from vllm import SamplingParams
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata
from vllm.engine.arg_utils import EngineArgs
from vllm.utils.hashing import sha256
from vllm.v1 import kv_cache_interface as cache
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager

RELEASE = vllm.__version_tuple__[:2]
BLOCK = 32
"""Tokens in a block: the smallest that vLLM takes on CPU."""
NUM_BLOCKS = 32
PROMPT = list(range(3 * BLOCK + 1))
LAYER = "model.layers.0.self_attn.attn"
MODEL = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "vocab_size": 512,
}


def full_attention() -> Any:
    """A cache group of one layer."""
    sizes = {"block_size": BLOCK, "num_kv_heads": 1, "head_size": 1, "dtype": torch.float32}
    if RELEASE < (0, 35):
        return cache.KVCacheGroupSpec([LAYER], cache.FullAttentionSpec(**sizes))
    return cache.KVCacheGroup.from_layers({LAYER: FullAttentionManager.layer_config(cache.AttentionSpec(**sizes))})


class Offers(KVConnectorBase_V1):
    """A connector that offers each request the external hit that `Engine.add` names, and moves no byte."""

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> tuple[int, bool]:
        return max(0, request.kv_transfer_params["hit"] - num_computed_tokens), False  # loaded within the step

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> KVConnectorMetadata:
        return KVConnectorMetadata()

    def _nothing(self, *args: Any, **kwargs: Any) -> None:
        """The hooks of a worker, which is the script here."""

    update_state_after_alloc = start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = _nothing


class Engine:
    """vLLM's scheduler with the connector `Offers`. `flags` are further or other arguments of `EngineArgs`."""

    def __init__(self, two_steps: bool = False, num_blocks: int = NUM_BLOCKS, **flags: Any) -> None:
        connector = KVTransferConfig(
            kv_connector="Offers",
            kv_connector_module_path=__name__,
            kv_role="kv_both",
            kv_load_failure_policy="recompute",
        )
        flags = {"block_size": BLOCK, "max_model_len": 512, "kv_transfer_config": connector, **flags}
        with tempfile.TemporaryDirectory() as model:
            with open(os.path.join(model, "config.json"), "w") as file:
                json.dump(MODEL, file)
            self.config = EngineArgs(model=model, skip_tokenizer_init=True, **flags).create_engine_config()
        self.config.cache_config.num_gpu_blocks = num_blocks
        self.config.scheduler_config.async_scheduling = two_steps  # vLLM switches it off on CPU
        self.cache_config = cache.KVCacheConfig(num_blocks, [], [full_attention()])
        self.scheduler = self.config.scheduler_config.get_scheduler_cls()(
            self.config, self.cache_config, StructuredOutputManager(self.config), BLOCK
        )
        init_none_hash(sha256)

    def add(self, name: str, prompt: list[int], hit: int = 0, priority: int = 0) -> Request:
        """A request arrives; `hit` tokens of it the connector offers to load."""
        sampling = SamplingParams(temperature=0, extra_args={"kv_transfer_params": {"hit": hit}})
        hasher = get_request_block_hasher(BLOCK, sha256)
        request = Request(name, prompt, sampling, None, priority=priority, block_hasher=hasher)
        self.scheduler.add_request(request)
        return request

    def abort(self, name: str) -> None:
        """The user gives up."""
        self.scheduler.finish_requests(name, RequestStatus.FINISHED_ABORTED)

    def not_computed(self, step: SchedulerOutput, name: str) -> int:
        """How many leading tokens the request has from elsewhere, in the step that schedules it."""
        had: int = self.scheduler.requests[name].num_computed_tokens - step.num_scheduled_tokens[name]
        return had

    def blocks(self, name: str) -> list[int]:
        """The request's block table."""
        return list(self.scheduler.kv_cache_manager.get_block_ids(name)[0])

    def answer(self, step: SchedulerOutput, token: int = 7, **transfers: Any) -> None:
        """The worker has run the step: each of its requests gets this token, if it is due one."""
        ids = list(step.num_scheduled_tokens)
        within_prompt = {name for name, request in self.scheduler.requests.items() if request.is_prefill_chunk}
        output = ModelRunnerOutput(
            req_ids=ids,
            **({"req_id_to_index": {name: i for i, name in enumerate(ids)}} if RELEASE < (0, 34) else {}),
            sampled_token_ids=[[] if name in within_prompt else [token] for name in ids],
            kv_connector_output=KVConnectorOutput(**transfers) if self.scheduler.connector else None,
        )
        self.scheduler.update_from_output(step, output)


def verdict(seen: bool, what: str) -> NoReturn:
    """Say in one line whether the bug was seen, and end the process, whatever threads are stuck: exit status 0 if so."""
    print(f"vLLM {vllm.__version__}: {what}" if seen else f"vLLM {vllm.__version__}: not seen", flush=True)
    os._exit(0 if seen else 1)
