"""A vLLM engine in a process of its own that does what it is told: serve prompts, forget its cache, end.

Several stand side by side, and only the one whose turn it is runs (`awake`): waiting tensor parallel ranks use all the CPU
that there is.
"""

import contextlib
import json
import multiprocessing
import os
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from bench.connectors import CONNECTORS, extra_config
from bench.harness import RAW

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
_llm: Any = None
"""The engine, in its own process."""


@dataclass(frozen=True, slots=True)
class Served:
    """How prompts were served that were handed in together."""

    seconds: float
    """From handing them in to the last token of all."""
    cached_tokens: int
    """Prompt tokens that were not computed, local and external hits together."""


class LlmProcess:
    """The handle on the engine's process, which is stopped but for the time of `awake`. Made by `started`."""

    def __init__(self, pool: ProcessPoolExecutor) -> None:
        self._pool = pool
        self._pid: int = self.call(os.getpid)

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Run a function in the engine's process. Raises its exception, or TimeoutError."""
        return self._pool.submit(function, *arguments).result(BOUND_S)

    @contextlib.contextmanager
    def awake(self) -> Iterator[None]:
        """It runs within the block."""
        self._signal(signal.SIGCONT)
        try:
            yield
        finally:
            self._signal(signal.SIGSTOP)

    def _signal(self, number: signal.Signals) -> None:
        """To all that it has started: it has a session of its own."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._pid, number)

    def serve(self, prompts: list[list[int]], max_tokens: list[int]) -> Served:
        """Serve the prompts at once, each with as many tokens as asked."""
        return Served(*self.call(_serve, prompts, max_tokens))

    def forget(self) -> None:
        """Empty the local prefix cache, not the store's; waits until no block is in use any more."""
        self.call(_forget)

    def close(self) -> None:
        """End it and all that it has started."""
        self._signal(signal.SIGCONT)
        try:
            wait([self._pool.submit(_shutdown)], END_S)
        finally:
            self._signal(signal.SIGKILL)


@contextlib.contextmanager
def started(side: str, ranks: int, settings: dict[str, Any] | None = None, /, **options: Any) -> Iterator[LlmProcess]:
    """An engine that is ready, with one side's connector or (`RAW`) none. `settings` go to the connector, `options` to vLLM."""
    if side != RAW:
        module, name = CONNECTORS[side]
        connector = {"kv_connector": name, "kv_connector_module_path": module, "kv_role": "kv_both"}
        options["kv_transfer_config"] = {
            **connector,
            "kv_connector_extra_config": extra_config(side, **(settings or {})),
        }
    with (
        mock.patch.dict(os.environ, engine_environment(ranks)),
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), initializer=os.setsid) as pool,
        contextlib.closing(LlmProcess(pool)) as engine,
    ):
        with engine.awake():
            engine.call(_build, options | {"tensor_parallel_size": ranks})
        yield engine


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


# -- in the engine's process -----------------------------------------------


def _build(options: dict[str, Any]) -> None:
    global _llm  # noqa: PLW0603 - it has to outlive the call
    os.dup2(2, 1)  # what vLLM says belongs into the log, not under the result
    threading.Thread(target=_end_with_parent, daemon=True).start()
    from vllm import LLM

    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        Path(folder, "config.json").write_text(json.dumps(MODEL))
        _llm = LLM(
            model=folder,
            load_format="dummy",
            skip_tokenizer_init=True,
            dtype="float32",
            block_size=BLOCK,
            max_num_batched_tokens=2048,
            max_num_seqs=16,
            enforce_eager=True,
            enable_prefix_caching=True,
            seed=0,
            **options,
        )


def _serve(prompts: list[list[int]], max_tokens: list[int]) -> tuple[float, int]:
    from vllm import SamplingParams

    params = [SamplingParams(temperature=0.0, max_tokens=n, ignore_eos=True, detokenize=False) for n in max_tokens]
    begin = time.perf_counter()
    outputs = _llm.generate([{"prompt_token_ids": p} for p in prompts], params, use_tqdm=False)
    return time.perf_counter() - begin, sum(output.num_cached_tokens or 0 for output in outputs)


def _forget() -> None:
    """While a store job holds blocks vLLM refuses."""
    deadline = time.monotonic() + BOUND_S / 2
    while not _llm.reset_prefix_cache():
        if time.monotonic() > deadline:
            raise TimeoutError("vLLM does not reset its prefix cache: blocks stay in use")
        time.sleep(0.01)


def _shutdown() -> None:
    _llm.llm_engine.engine_core.shutdown()


def _end_with_parent() -> None:
    if parent := multiprocessing.parent_process():
        parent.join()
        os.killpg(0, signal.SIGKILL)
