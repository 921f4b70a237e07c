"""How a benchmark starts and controls a real engine, which is a child process of `harness.engine`.

Several engines stand side by side, and only one runs at a time (`awake`), because waiting ranks would use all the CPU.
"""

import contextlib
import json
import os
import signal
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.connectors import CONNECTORS, extra_config
from bench.harness import RAW
from harness.children import CallError, Child, ChildError, running_module

BOUND_S = 180.0
END_S = 20.0
BLOCK = 32
MODEL: dict[str, Any] = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 4,
    "vocab_size": 512,
    "max_position_embeddings": 16384,
}
ARGUMENTS: dict[str, Any] = {
    "load_format": "dummy",
    "skip_tokenizer_init": True,
    "dtype": "float32",
    "block_size": BLOCK,
    "max_num_batched_tokens": 2048,
    "max_num_seqs": 16,
    "enforce_eager": True,
    "enable_prefix_caching": True,
    "seed": 0,
}


@dataclass(frozen=True, slots=True)
class Served:
    """How prompts were served that were handed in together."""

    seconds: float
    """From handing them in to the last token of all."""
    cached_tokens: int
    """Prompt tokens that were not computed, local and external hits together."""


@dataclass(frozen=True, slots=True)
class LlmProcess:
    """The engine's process, which is stopped outside `awake`. Made by `started`. A call may raise CallError or ChildError."""

    child: Child

    @contextlib.contextmanager
    def awake(self) -> Iterator[None]:
        """The engine runs within the block."""
        self.child.signal(signal.SIGCONT)
        try:
            yield
        finally:
            self.child.signal(signal.SIGSTOP)

    def serve(self, prompts: list[list[int]], max_tokens: list[int]) -> Served:
        """Serve the prompts at once, each with as many tokens as asked."""
        return Served(**self.child.call("generate", {"prompts": prompts, "max_tokens": max_tokens}, BOUND_S))

    def forget(self) -> None:
        """Empty the local prefix cache, not the store's; waits until no block is in use any more."""
        self.child.call("forget", {}, BOUND_S)


@contextlib.contextmanager
def started(side: str, ranks: int, settings: dict[str, Any] | None = None, /, **options: Any) -> Iterator[LlmProcess]:
    """An engine that is ready, with one side's connector or (`RAW`) none. `settings` go to the connector, `options` to vLLM."""
    if side != RAW:
        options["kv_transfer_config"] = transfer_config(side, settings or {})
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        Path(folder, "config.json").write_text(json.dumps(MODEL))
        environment = os.environ | engine_environment(ranks)
        arguments = ARGUMENTS | options | {"model": folder, "tensor_parallel_size": ranks}
        with running_module("harness.engine", arguments, Path(folder, f"{side} engine"), environment) as child:
            engine = LlmProcess(child)
            with engine.awake():
                child.call("ping", {}, BOUND_S)
            yield engine
            # The figures are taken, however the engine ends.
            with engine.awake(), contextlib.suppress(CallError, ChildError):
                child.call("shutdown", {}, END_S)


def transfer_config(side: str, settings: dict[str, Any]) -> dict[str, Any]:
    module, name = CONNECTORS[side]
    connector = {"kv_connector": name, "kv_connector_module_path": module, "kv_role": "kv_both"}
    return connector | {"kv_connector_extra_config": extra_config(side, **settings)}


def engine_environment(ranks: int) -> dict[str, str]:
    """One computing thread per rank, which does not spin while it waits; no model hub, no statistics."""
    values = {
        "OMP_NUM_THREADS": "1",
        "OMP_WAIT_POLICY": "passive",
        "VLLM_CPU_KVCACHE_SPACE": "1",
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "VLLM_LOGGING_LEVEL": "WARNING",
        "VLLM_NO_USAGE_STATS": "1",
    }
    if ranks > 1:
        values["VLLM_CPU_OMP_THREADS_BIND"] = "|".join(map(str, sorted(os.sched_getaffinity(0))[:ranks]))
    return values
