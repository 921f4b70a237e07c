"""A trainer that has the engine in its own process, as TRL's colocate mode has. Only here can a test choose the exact step."""

from pathlib import Path
from unittest import mock

import pytest
from safetensors.torch import load_file

from harness.children import run_module
from harness.progress import child_main
from harness.serving import free_port, ledger
from kvledger.protocol.rank import RankLedger
from tests.real.e2e.rl.replicas import ARGUMENTS, NEW_TOKENS, VARIABLES, Answer, assert_right
from tests.real.e2e.rl.weights import BLOCK, FULL_HIT, Run
from tests.support.processes import environment, wait_until

pytestmark = pytest.mark.short


def train(order, _):
    """Runs in the engine's process. Returns the answers by their occasions."""
    from vllm import LLM, SamplingParams

    run = Run("in process", Path(order.pop("folder")))
    llm = LLM(**order | {"max_num_batched_tokens": 2 * BLOCK}, distributed_executor_backend="external_launcher")
    loop = llm.llm_engine
    scheduler = loop.engine_core.engine_core.scheduler
    params = SamplingParams(temperature=0, max_tokens=NEW_TOKENS, ignore_eos=True, logprobs=0, detokenize=False)
    answers = {}

    def step():
        for output in loop.step():
            (text,) = output.outputs
            logprobs = [place[token].logprob for token, place in zip(text.token_ids, text.logprobs, strict=True)]
            answers[output.request_id] = [list(text.token_ids), logprobs, output.num_cached_tokens]
        return scheduler

    def ask(occasion, prompt, new_weights=None, *, resets=True):
        if resets:
            assert llm.reset_prefix_cache()
        loop.add_request(occasion, {"prompt_token_ids": prompt}, params)
        if new_weights:
            wait_until(lambda: step().running)
            assert scheduler.running[0].num_computed_tokens == 2 * BLOCK
            llm.collective_rpc("receive", args=(new_weights,))
        wait_until(lambda: not step().has_requests())

    prompt = run.prompt()
    ask("start", prompt)
    ask("start, again", prompt)
    loop.model_executor.driver_worker.model_runner.model.load_weights(load_file(run.weights()).items())
    ask("written without a call", prompt)
    ask("written without a call, again", prompt)

    prompt = run.prompt()
    ask("across an update", prompt, run.weights())
    ask("the part before that update", prompt[: 2 * BLOCK + 1])
    ask("after that update", prompt)
    ask("after that update, again", prompt)

    # NeMo-RL resets right after the last answer, and ignores the result. A save that hangs makes vLLM refuse that reset.
    prompt = run.prompt()
    one_token = SamplingParams(max_tokens=1, detokenize=False)
    with mock.patch.multiple(RankLedger, take_reports=list, take_copied=list):  # the rank reports only after the reset
        llm.generate({"prompt_token_ids": prompt[: 2 * BLOCK]}, one_token, use_tqdm=False)
        assert llm.reset_prefix_cache() == (scheduler.connector is None)
    wait_until(lambda: not step().has_requests())
    llm.collective_rpc("receive", args=(run.weights(),))
    ask("after a refused reset", prompt, resets=False)
    ask("after a refused reset, again", prompt)
    loop.engine_core.shutdown()
    return answers


def test_no_moment_of_an_update_leaves_old_kv(site, tmp_path):
    def answers_of(name, **more):
        order = ARGUMENTS | {"model": str(site.model), "folder": str(tmp_path)} | more
        launcher = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1"}
        variables = environment(**VARIABLES, **launcher, MASTER_PORT=str(free_port()))
        result = run_module("tests.real.e2e.rl.test_in_process", order, tmp_path / name, variables)
        return {occasion: Answer(*fields) for occasion, fields in result.items()}

    answers = answers_of("replica", kv_transfer_config=ledger(site.store.master_address))
    for occasion, expected in answers_of("reference").items():
        assert_right(answers[occasion], expected)
    assert {occasion: answer.hit for occasion, answer in answers.items()} == {
        "start": 0,
        "start, again": FULL_HIT,
        "written without a call": 0,
        "written without a call, again": FULL_HIT,
        "across an update": 0,
        "the part before that update": 0,
        "after that update": 2 * BLOCK,
        "after that update, again": FULL_HIT,
        "after a refused reset": 0,
        "after a refused reset, again": FULL_HIT,
    }


if __name__ == "__main__":
    child_main(train)
