"""What a connector adds to the time of decoding, within one engine.

Two starts of the same engine differ by more than the connectors do. So each connector has one real engine, in which it takes
turns with a connector that does nothing. For these turns, kvledger's wrappers of vLLM's methods are taken off, too. A figure is
the time of a turn with the connector, divided by that of the empty turn before or after it.

The model is that of `serving`, in bf16, and each connector has its default deployment. Eight requests decode 24 tokens, and fill
no block. In the second row, a prompt of 512 tokens is computed beside them, and its save runs while they go on decoding.
"""

import contextlib
import functools
import itertools
import json
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from bench import commits
from bench.connectors import by_default
from bench.harness import SIDES, Findings, Options, Row, Samples
from bench.llm_process import ARGUMENTS, BLOCK, MODEL, engine_environment, transfer_config
from bench.prompts import prompt_of
from harness.children import run_module
from harness.progress import Progress, child_main
from kvledger.mooncake.master_http import list_keys

DECODES, PROMPT_TOKENS, DECODE_TOKENS = 8, 4, 24
CASES = {"nothing is saved": 0, "beside a save": 513}
"""The tokens of the prompt that is computed beside the decodes."""
WARM_UP_ROUNDS = 2
IDLE_LIMIT_S = 60.0
_numbers = itertools.count(1)


def run(options: Options) -> Findings:
    rows = {case: Samples(Row(f"time to decode, {case}", "×")) for case in CASES}
    variables = commits.variables(commits.ROOT) | engine_environment(1) | {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
    for side in SIDES:
        options.say(f"  {side}")
        with tempfile.TemporaryDirectory(prefix="bench-") as folder, by_default(side) as store, store.environment():
            Path(folder, "config.json").write_text(json.dumps(MODEL))
            # Only an engine inside a program reads its weights between requests. A server does not.
            settings = store.settings | ({"fixed_weights": True} if store.settings else {})
            order = {"model": folder, "config": transfer_config(side, settings), "rounds": options.repetitions(41)}
            ratios = run_module(
                __name__, order | {"port": store.metrics_port}, Path(folder, side), os.environ | variables
            )
        for case, samples in rows.items():
            for ratio in ratios[case]:
                samples.add(side, ratio)
    return Findings([samples.measure() for samples in rows.values()])


def _work(order: dict[str, Any], _progress: Progress) -> dict[str, list[float]]:
    from vllm import LLM

    sizes = {"dtype": "bfloat16", "max_model_len": 1024, "num_gpu_blocks_override": 256}
    engine = LLM(order["model"], **ARGUMENTS | sizes, kv_transfer_config=order["config"]).llm_engine
    ratios: dict[str, list[float]] = {case: [] for case in CASES}
    for case, saved_tokens in CASES.items():
        for number in range(WARM_UP_ROUNDS + order["rounds"]):
            seconds = {}
            for is_empty in (True, False) if number % 2 else (False, True):
                with _empty_connector(engine) if is_empty else contextlib.nullcontext():
                    seconds[is_empty] = _decode(engine, saved_tokens)
            ratios[case].append(seconds[False] / seconds[True])
    if (saved := len(list_keys(order["port"]))) < order["rounds"] * sum(CASES.values()) // BLOCK:
        raise RuntimeError(f"the store has only {saved} blocks, so the turns did not include their saves")
    engine.engine_core.shutdown()
    return {case: values[WARM_UP_ROUNDS:] for case, values in ratios.items()}


def _decode(engine: Any, saved_tokens: int) -> float:
    """The seconds until all requests have ended. Their saves have ended, too, when this returns."""
    from vllm import SamplingParams

    requests = [(PROMPT_TOKENS, DECODE_TOKENS)] * DECODES + [(saved_tokens, 1)] * bool(saved_tokens)
    for prompt_tokens, max_tokens in requests:
        number = next(_numbers)
        sampling = SamplingParams(temperature=0, max_tokens=max_tokens, ignore_eos=True, detokenize=False)
        engine.add_request(str(number), {"prompt_token_ids": prompt_of(number, prompt_tokens)}, sampling)
    begin = time.perf_counter()
    while engine.has_unfinished_requests():
        engine.step()
    seconds = time.perf_counter() - begin
    while engine.engine_core.engine_core.scheduler.has_requests():
        if time.perf_counter() - begin > IDLE_LIMIT_S:
            raise TimeoutError(f"the connector still has work after {IDLE_LIMIT_S:g} s")
        engine.step()
    return seconds


@contextlib.contextmanager
def _empty_connector(engine: Any) -> Iterator[None]:
    from vllm.distributed.kv_transfer import kv_transfer_state
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

    from bench.replay.empty import EmptyConnector

    core = engine.engine_core.engine_core
    scheduler, executor = core.scheduler, core.model_executor
    empty = functools.partial(EmptyConnector, scheduler.vllm_config, kv_cache_config=scheduler.kv_cache_config)
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(scheduler, "connector", empty(KVConnectorRole.SCHEDULER)))
        stack.enter_context(mock.patch.object(kv_transfer_state, "_KV_CONNECTOR_AGENT", empty(KVConnectorRole.WORKER)))
        pool, runner = scheduler.kv_cache_manager.block_pool, executor.driver_worker.model_runner
        for owner in (core, scheduler, executor, pool, runner):
            for name in [name for name, value in vars(owner).items() if _is_wrapper(owner, name, value)]:
                stack.callback(setattr, owner, name, vars(owner).pop(name))
        yield


def _is_wrapper(owner: object, name: str, value: object) -> bool:
    """Whether kvledger has put this value in front of a method of the owner's class."""
    module = getattr(getattr(value, "func", value), "__module__", None) or ""
    return module.startswith("kvledger.") and callable(getattr(type(owner), name, None))


if __name__ == "__main__":
    child_main(_work)
