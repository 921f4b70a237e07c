"""A real vLLM engine on a CPU, with a model of two layers and random weights, around one of the suite's targets.

The target replaces the connector's GPU kernels, native libraries and servers. The suite's engine is not used.
Run the scripts that import this file with the conformance suite installed.
"""

import contextlib
import json
import os
import shutil
import sys
import time
import traceback
from pathlib import Path
from typing import Any

os.environ |= {
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "TORCHDYNAMO_DISABLE": "1",  # or the first request with logprobs compiles a kernel, which outlasts the time limits
}
os.environ["LMCACHE_TRACK_USAGE"] = "false"
os.environ |= {"VLLM_NO_USAGE_STATS": "1", "VLLM_HOST_IP": "127.0.0.1", "VLLM_LOGGING_LEVEL": "CRITICAL"}

import torch
import vllm
from safetensors.torch import save_file

from kvledger_conformance.engine import compat, cuda
from kvledger_conformance.testing import Setup, Target

BLOCK = 32


def _fail(*error: Any) -> None:
    """Python would wait for the connector's threads."""
    traceback.print_exception(*error, file=sys.__stderr__)
    os._exit(1)


sys.excepthook = _fail


class PlainSetup(Setup):
    """Leaves the store's calls and the clock as they are."""

    def __init__(self) -> None:
        self.stack = contextlib.ExitStack()
        super().__init__(compat.Shape(block_size=BLOCK), "", time.monotonic, self.stack)
        self.calls: dict[str, tuple[Any, str]] = {}
        """For "put", "get" and "exists": the owner and the name of the function."""

    def intercept(self, owner: Any, name: str, operation: str, **_: Any) -> None:
        self.calls[operation] = owner, name

    def follow_clock(self, *modules: str) -> Any:
        return time.monotonic


class Engine:
    """`extra` are further settings of the connector, `policy` is for failed loads, and `flags` go to `vllm.LLM`."""

    def __init__(
        self, target: Target, extra: dict[str, Any] | None = None, policy: str = "recompute", **flags: Any
    ) -> None:
        self.setup = PlainSetup()
        write_model(self.setup.folder)
        transfer = {
            "kv_connector": target.class_name,
            "kv_connector_module_path": target.module,
            "kv_role": "kv_both",
            "kv_load_failure_policy": policy,
            "kv_connector_extra_config": target.prepare(self.setup) | (extra or {}),
        }
        self.setup.stack.enter_context(cuda.installed())
        flags = {"num_gpu_blocks_override": 10, "max_num_batched_tokens": 256, "kv_transfer_config": transfer} | flags
        # LMCache imports llvmlite. vLLM 0.32 for CPU searches all modules for kernels, and stumbles over that one.
        hidden = {name: sys.modules.pop(name) for name in list(sys.modules) if name.startswith("llvmlite.binding")}
        self.llm = vllm.LLM(
            str(self.setup.folder), skip_tokenizer_init=True, dtype="float32", enforce_eager=True,
            enable_prefix_caching=True, block_size=BLOCK, max_model_len=256, max_num_seqs=4, **flags,
        )  # fmt: skip
        sys.modules.update(hidden)
        self.scheduler = self.llm.llm_engine.engine_core.engine_core.scheduler

    def add(self, name: str, prompt: list[int], tokens: int = 6) -> None:
        sampling = vllm.SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True, detokenize=False)
        self.llm.llm_engine.add_request(name, {"prompt_token_ids": prompt}, sampling)

    def steps(self, count: int) -> list[Any]:
        """The outputs of the requests that finish in these steps."""
        finished = []
        for _ in range(count):
            finished += [output for output in self.llm.llm_engine.step() if output.finished]
            time.sleep(0.01)
        return finished

    def ask(self, prompt: list[int]) -> tuple[int, list[int]]:
        """Cached tokens and the answer. Afterwards all saves are over, and vLLM's own cache is empty."""
        self.add("asked", prompt)
        (output,) = self.steps(60)
        if not self.scheduler.reset_prefix_cache():
            raise RuntimeError("vLLM keeps its prefix cache")
        return output.num_cached_tokens, list(output.outputs[0].token_ids)


def write_model(folder: Path) -> None:
    """Weights that are large enough for the answer to depend on the whole prompt."""
    torch.manual_seed(0)
    sizes = {"model.embed_tokens": (512, 1), "lm_head": (512, 4)}
    norms = ["model.norm"]
    for layer in ("model.layers.0", "model.layers.1"):
        sizes |= {f"{layer}.self_attn.{name}_proj": (64, 5) for name in "qkvo"}
        sizes |= {f"{layer}.mlp.{name}_proj": (64, 8) for name in ("gate", "up", "down")}
        norms += [f"{layer}.input_layernorm", f"{layer}.post_attention_layernorm"]
    weights = {f"{name}.weight": torch.randn(rows, 64) / divisor for name, (rows, divisor) in sizes.items()}
    save_file(weights | {f"{name}.weight": torch.ones(64) for name in norms}, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps(compat.TINY_MODEL))


def say(bug: str, seen: bool, what: object) -> None:
    print(f"vLLM {vllm.__version__}: {bug}: {'seen' if seen else 'not seen'}: {what}", flush=True)


def end(engine: Engine) -> None:
    """End the process, whatever threads the connector leaves behind."""
    shutil.rmtree(engine.setup.folder, ignore_errors=True)
    os._exit(0)
