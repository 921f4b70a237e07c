"""vLLM's `LLM` in a child process: ``python -m harness.engine ORDER.json RESULT.json``.

By default, the order holds the arguments of `LLM`, and the engine answers its parent's commands:

    with running_module("harness.engine", {"model": model}, stem, os.environ) as child:
        child.call("generate", {"prompts": [[1, 2, 3]], "max_tokens": [4]}, bound_s=60)

To extend the program, derive a class from `Engine`, and name it in the order as ``"class": "module:Name"``. Its constructor
gets the rest of the order, and can do any set-up. Its methods are further commands. If it overrides `run`, it does a whole
job without commands, and `run_module` returns the result. `Run` is such a class.
"""

import dataclasses
import gc
import json
import os
import pkgutil
import statistics
import sys
import time
import traceback
from collections import Counter
from typing import Any

from harness.plan import BLOCK_SIZE, MAX_BATCHED_TOKENS, MAX_MODEL_LEN, MAX_NUM_SEQS, Plan
from harness.progress import Progress, child_main
from harness.prompts import long_prompt, token_prompts

IDLE_BOUND_S = 120.0  # how long the engine may take to go idle after the last output
RESET_BOUND_S = 90.0  # how long saves may keep vLLM from emptying its prefix cache


class Engine:
    """An `LLM`, and the commands that a parent can send to it."""

    def __init__(self, arguments: dict[str, Any], progress: Progress) -> None:
        from vllm import LLM

        self.llm = LLM(**arguments)
        self.progress = progress

    def run(self) -> dict[str, Any]:
        """Answers each command on the input with one event, until the input ends."""
        for call in map(json.loads, sys.stdin):
            try:
                value = getattr(self, call["name"])(**call["options"])
            except Exception:  # noqa: BLE001  # the parent raises it
                self.progress.send("error", value=traceback.format_exc())
            else:
                self.progress.send("result", value=value)
        return {}

    def ping(self) -> None:
        """Does nothing. The answer tells the parent that the engine has started."""

    def generate(self, prompts: list[list[int]], max_tokens: list[int]) -> dict[str, float]:
        """Serves the prompts at once. Returns the time until the last token, and how many prompt tokens were hits."""
        from vllm import SamplingParams

        params = [SamplingParams(temperature=0.0, max_tokens=n, ignore_eos=True, detokenize=False) for n in max_tokens]
        begin = time.perf_counter()
        outputs = self.llm.generate([{"prompt_token_ids": p} for p in prompts], params, use_tqdm=False)
        seconds = time.perf_counter() - begin
        return {"seconds": seconds, "cached_tokens": sum(output.num_cached_tokens or 0 for output in outputs)}

    def forget(self) -> None:
        """Empties vLLM's own prefix cache. vLLM refuses that while a save holds blocks, so this may wait."""
        deadline = time.monotonic() + RESET_BOUND_S
        while not self.llm.reset_prefix_cache():
            if time.monotonic() > deadline:
                raise TimeoutError("vLLM does not reset its prefix cache: blocks stay in use")
            time.sleep(0.01)

    def shutdown(self) -> None:
        self.llm.llm_engine.engine_core.shutdown()


@dataclasses.dataclass(frozen=True, slots=True)
class Order:
    """What a `Run` shall do.

    ``prefill`` (reference only): token sequences whose KV is wanted, instead of serving the prompts.
    ``dump_dir`` (reference only): the folder that the KV of every cached block goes to, for the audit."""

    role: str
    plan: Plan
    store_address: str | None = None
    dump_dir: str | None = None
    prefill: list[list[int]] = dataclasses.field(default_factory=list)


def initialize_mkl() -> None:
    """Let MKL choose its vector math kernels on one thread (pytorch/pytorch#188792).

    This matters if the user asks for several threads. If two make the first call together, one may get a less accurate kernel.
    In an engine, that call computes the cosines of the rotary embedding, so the error would reach every block of KV.
    """
    import torch

    torch.ones(1).cos()


def set_up(order: Order) -> dict[str, Any]:
    """Prepares this process for the order's engine, and returns the arguments of `LLM`."""
    # Importing vLLM makes a million objects that stay. Searching them for garbage would take a quarter of the time.
    gc.disable()
    from vllm import LLM  # noqa: F401
    from vllm.platforms import current_platform

    gc.freeze()
    gc.enable()
    initialize_mkl()

    if on_gpu := current_platform.is_cuda():
        os.environ.setdefault("VLLM_KV_CACHE_LAYOUT", "LBHNC")  # the audit reads one head after the other, as on a CPU
        os.environ.setdefault("TRITON_F32_DEFAULT", "ieee")  # Triton's default rounds more than the audit tolerates

    plan = order.plan
    return {
        "model": plan.model,
        "dtype": plan.dtype,
        "max_model_len": MAX_MODEL_LEN,
        "block_size": BLOCK_SIZE,
        "num_gpu_blocks_override": plan.reference_blocks if order.role == "reference" else plan.pool_blocks,
        "max_num_seqs": MAX_NUM_SEQS,
        # vLLM 0.32 gives a draft model the wrong next token where a step ends within a prompt (upstream bug T12): whole prompts.
        "max_num_batched_tokens": MAX_NUM_SEQS * MAX_MODEL_LEN if plan.speculative else MAX_BATCHED_TOKENS,
        "tensor_parallel_size": plan.tensor_parallel,
        "enforce_eager": not on_gpu,  # on a GPU, transfers must work beside CUDA graphs
        "enable_prefix_caching": True,
        "disable_log_stats": False,
        "seed": 0,
        "worker_extension_cls": "harness.kv_reader.KVReader",
        "prefix_cache_retention_interval": None,
        "speculative_config": plan.speculative or None,
        "kv_transfer_config": plan.kv_transfer_config(order.store_address) if order.store_address else None,
    }


class Run(Engine):
    """An engine that serves a `Plan` step by step, and what is measured on it.

    ``order`` has the fields of an `Order`, and ``options`` replace the usual arguments of `LLM`. The engine core runs in
    this process (``VLLM_ENABLE_V1_MULTIPROCESSING=0``), so that the scheduler's block pool and the connector's ``snapshot()``
    can be read. With ``--tp N`` the ranks are processes of their own.
    """

    def __init__(self, order: dict[str, Any], progress: Progress, **options: Any) -> None:
        from kvledger.vllm_glue.compat import hashed_ahead  # --help works before kvledger is installed

        started = time.monotonic()
        fields: dict[str, Any] = order | {"plan": Plan(**order["plan"])}
        self.order = Order(**fields)
        super().__init__(set_up(self.order) | options, progress)
        self.startup_s = time.monotonic() - started
        progress.send("serving", startup_s=self.startup_s)
        self.counts: Counter[str] = Counter()
        self.engine = self.llm.llm_engine
        self.core = self.engine.engine_core.engine_core
        self.longest_step_s = 0.0
        config = self.core.vllm_config
        ahead: int = config.num_prefill_lookahead_tokens
        self.ahead = ahead if ahead > hashed_ahead(config) else 0  # a key does not repeat what vLLM's hash covers
        self.makers: dict[int, tuple[Any, int, int]] = {}  # block id -> who has made it, its group, and its index there

    def run(self) -> dict[str, Any]:
        """Serves the plan's prompts, and returns the outputs and figures."""
        order, scheduler = self.order, self.core.scheduler
        if scheduler.has_mamba_layers:
            # A state is kept where a step ends, and the audit wants each block's. Also, vLLM's Mamba-2 for CPU fails (0.32.0) in a
            # step that has to keep one on its way.
            scheduler.max_num_scheduled_tokens = scheduler.block_size - 1
        result: dict[str, Any] = {}
        if order.prefill:
            self.serve(order.prefill, 1)
        else:
            prompts = token_prompts(self.llm.get_tokenizer(), order.plan.num_prompts)
            outputs = self.serve(prompts, order.plan.max_new_tokens)
            result = {
                "prompts": prompts,
                "tokens": [list(output.outputs[0].token_ids) for output in outputs],
                "finish_reasons": [output.outputs[0].finish_reason for output in outputs],
                "ttft_s": statistics.median(output.metrics.first_token_latency for output in outputs),
                "hit_tokens": self.counters()["hit_tokens"],
            }
            if order.plan.single_prompt:
                result["single"] = self.serve_alone(long_prompt(self.llm.get_tokenizer()))
        result["idle"], result["idle_after_s"] = self.go_idle()
        if order.dump_dir:
            result["dump"] = self.dump(order.dump_dir)
        return self.end() | result  # the hits are those of the batch, without the single prompt

    def add(self, name: str, prompt: list[int], max_tokens: int) -> None:
        """A request arrives. Its output is greedy and of full length."""
        from vllm import SamplingParams

        params = SamplingParams(temperature=0.0, max_tokens=max_tokens, ignore_eos=True)
        self.engine.add_request(name, {"prompt_token_ids": prompt}, params)

    def serve(self, prompts: list[list[int]], max_tokens: int) -> list[Any]:
        """All prompts at once; returns vLLM's outputs in order."""
        for number, prompt in enumerate(prompts):
            self.add(str(number), prompt, max_tokens)
        finished: dict[int, Any] = {}
        while self.engine.has_unfinished_requests():
            for output in self.step():
                if output.finished:
                    finished[int(output.request_id)] = output
                    self.progress.send("finished", count=len(finished), total=len(prompts), snapshot=self.snapshot())
        return [finished[number] for number in range(len(prompts))]

    def serve_alone(self, prompt: list[int]) -> dict[str, Any]:
        """Serve one prompt on an idle engine, so that its time to first token includes no queue."""
        self.go_idle()
        self.add("alone", prompt, 2)  # `note_makers` sees only a request that outlives its prefill
        outputs: list[Any] = []
        while self.engine.has_unfinished_requests():
            outputs += self.step()
        output = outputs[-1]
        return {
            "prompt": prompt,
            "tokens": list(output.outputs[0].token_ids),
            "finish_reason": output.outputs[0].finish_reason,
            "hit_tokens": output.num_cached_tokens,
            "ttft_s": output.metrics.first_token_latency,
        }

    def snapshot(self) -> dict[str, Any]:
        """What the connector holds and has done; nothing without a connector."""
        connector = self.core.scheduler.connector
        return {} if connector is None else dict(connector.snapshot())

    def step(self) -> list[Any]:
        started = time.monotonic()
        outputs: list[Any] = self.engine.step()
        self.longest_step_s = max(self.longest_step_s, time.monotonic() - started)
        if self.order.dump_dir and self.ahead:
            self.note_makers()
        if not outputs:
            time.sleep(0.001)  # the engine may wait for transfers: leave the core to them
        return outputs

    def note_makers(self) -> None:
        """A draft model's KV depends on the tokens behind a block: on those of the request that computes it.

        That is the first one to have it when it is cached; before that it may be given away, and nothing is evicted here.
        """
        scheduler = self.core.scheduler
        blocks = scheduler.kv_cache_manager.block_pool.blocks
        for request in scheduler.running:
            for group, table in enumerate(scheduler.kv_cache_manager.get_block_ids(request.request_id)):
                for index, block_id in enumerate(table):
                    if blocks[block_id].block_hash is not None:
                        self.makers.setdefault(block_id, (request, group, index))

    def behind(self, block_id: int) -> str:
        """The tokens behind the block that a draft model has read, as they stand in the object's key."""
        from kvledger.vllm_glue.compat import cache_groups

        if block_id not in self.makers:
            return ""
        request, group, index = self.makers[block_id]
        groups = cache_groups(self.core.scheduler.kv_cache_config)
        if any(one.has_draft for one in groups) and not groups[group].has_draft:
            return ""
        end = (index + 1) * groups[group].block_size
        return "".join(token.to_bytes(4, "little").hex() for token in request.all_token_ids[end : end + self.ahead])

    def go_idle(self) -> tuple[bool, float]:
        """Steps the engine until it has nothing left to do, as the engine's own loop would."""
        started = time.monotonic()
        while self.core.scheduler.has_requests() or self.core.batch_queue:
            if time.monotonic() - started > IDLE_BOUND_S:
                return False, time.monotonic() - started
            self.step()
        return True, time.monotonic() - started

    def counters(self) -> dict[str, int]:
        """vLLM's own counters (not the connector's)."""
        wanted = {
            "vllm:num_preemptions": "preemptions",
            "vllm:external_prefix_cache_hits": "hit_tokens",
            "vllm:prefix_cache_hits": "local_hit_tokens",
            "vllm:spec_decode_num_draft_tokens": "drafts",
            "vllm:spec_decode_num_accepted_tokens": "drafts_accepted",
        }
        values = dict.fromkeys(wanted.values(), 0)
        for metric in self.llm.get_metrics():
            if metric.name in wanted:
                values[wanted[metric.name]] += int(metric.value)
        return values

    def end(self) -> dict[str, Any]:
        """Shut the engine down; returns its figures."""
        figures = {"counts": self.counts, "snapshot": self.snapshot(), **self.counters()}
        self.shutdown()
        return figures | {"startup_s": self.startup_s, "longest_step_s": self.longest_step_s}

    def dump(self, folder: str) -> dict[str, Any]:
        """Writes the KV of every block that has a hash; returns the index of the records."""
        from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id

        manager = self.core.scheduler.kv_cache_manager
        groups: list[dict[str, Any]] = []
        for group in range(manager.num_kv_cache_groups):
            blocks: dict[str, int] = {}
            for block in manager.block_pool.blocks:
                if block.block_hash is not None and get_group_id(block.block_hash) == group:
                    key = get_block_hash(block.block_hash).hex() + self.behind(block.block_id)
                    blocks.setdefault(key, block.block_id)
            parts = self.llm.collective_rpc("dump_blocks", args=(list(blocks.values()), group, folder))
            groups.append({"slots": {key: slot for slot, key in enumerate(blocks)}, "parts": parts})
        return {"groups": groups}


def main(order: dict[str, Any], progress: Progress) -> dict[str, Any]:
    kind: type[Engine] = pkgutil.resolve_name(order.pop("class")) if "class" in order else Engine
    return kind(order, progress).run()


if __name__ == "__main__":
    child_main(main)
