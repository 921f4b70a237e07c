"""Four bugs of vLLM's HF3FS connector, on a real engine: a CPU, and a model of two layers with random weights.

Run it beside real_engine.py, with the conformance suite installed.
The suite's target replaces the connector's GPU copy kernel, its CUDA streams and its HTTP hop.
Each line of the output names a bug and says whether it is there.
"""

import contextlib
import os
import time

os.environ |= {
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
}
os.environ |= {"VLLM_NO_USAGE_STATS": "1", "VLLM_HOST_IP": "127.0.0.1", "VLLM_LOGGING_LEVEL": "CRITICAL"}

import vllm
from real_engine import say, write_model

from kvledger_conformance.connectors.hf3fs import hf3fs
from kvledger_conformance.engine import compat, cuda
from kvledger_conformance.testing import Setup


def ask(prompts: list[list[int]], tokens: int = 6) -> list[tuple[int, list[int]]]:
    """Cached tokens and answer of each prompt. Afterwards all saves are over, and vLLM's own cache is empty."""
    sampling = vllm.SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True, detokenize=False)
    outputs = llm.generate([{"prompt_token_ids": prompt} for prompt in prompts], sampling, use_tqdm=False)
    drain()
    if not scheduler.reset_prefix_cache():
        raise RuntimeError("vLLM keeps its prefix cache")
    return [(output.num_cached_tokens, list(output.outputs[0].token_ids)) for output in outputs]


def drain() -> None:
    for _ in range(600):
        if not scheduler.requests:
            return
        time.sleep(0.05)
        llm.llm_engine.step()
    raise TimeoutError("the engine does not go idle")


with contextlib.ExitStack() as stack:
    setup = Setup(compat.Shape(), "", time.monotonic, stack)
    write_model(setup.folder)
    transfer = {
        "kv_connector": hf3fs.class_name,
        "kv_role": "kv_both",
        "kv_connector_extra_config": hf3fs.prepare(setup),
    }
    stack.enter_context(cuda.installed())
    llm = vllm.LLM(
        str(setup.folder), skip_tokenizer_init=True, dtype="float32", enforce_eager=True, enable_prefix_caching=True,
        block_size=32, num_gpu_blocks_override=10, max_model_len=256, max_num_seqs=4, max_num_batched_tokens=256,
        kv_transfer_config=transfer,
    )  # fmt: skip
    scheduler = llm.llm_engine.engine_core.engine_core.scheduler

    # Two requests grow to 7 blocks each, and the pool has 9: vLLM preempts the second. The first is the control.
    prompts = [list(range(10, 110)), list(range(200, 300))]
    turns = [prompt + answer for prompt, (_, answer) in zip(prompts, ask(prompts, 100), strict=True)]
    loaded = [ask([turn])[0] for turn in turns]
    setup.lose()
    computed = [ask([turn])[0] for turn in turns]
    if not loaded[0][0] or computed[0][0] or loaded[0][1] != computed[0][1]:
        raise RuntimeError(f"the control failed: loaded {loaded[0]}, computed {computed[0]}")
    say("wrong KV after a preemption", loaded[1][1] != computed[1][1], f"loaded {loaded[1]}, computed {computed[1]}")
    say("less is stored after a preemption", loaded[1][0] < loaded[0][0], f"{loaded[1][0]} tokens of {loaded[0][0]}")

    ask([list(range(260, 510))], 1)  # other traffic overwrites the blocks
    os.truncate(setup.folder / "hf3fs_vllm_data_file_0", 0)
    (unread,) = ask([turns[0]])
    say("a failed load counts as done", unread[1] != computed[0][1], f"loaded {unread}, computed {computed[0]}")

    llm.llm_engine.add_request("gone", {"prompt_token_ids": turns[0]}, vllm.SamplingParams(detokenize=False))
    llm.llm_engine.step()
    state = [request.status.name for request in scheduler.requests.values()]
    llm.llm_engine.abort_request(["gone"])
    time.sleep(2)  # the load ends before the next step
    try:
        drain()
        say("an abort during a load ends the engine", False, state)
    except AssertionError as error:
        say("an abort during a load ends the engine", True, f"{error!r} after an abort in {state}")
os._exit(0)
