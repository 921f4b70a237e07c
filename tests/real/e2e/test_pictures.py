"""Two real engines on one store, each with its scheduler in another process than its front end, and two pictures of one name."""

import json
import sys

import pytest

from harness.children import end_session, start_session
from harness.plan import ONE_THREAD_PER_RANK, Plan
from kvledger.local_store.attachment import running_local_store
from tests.support.demos import BOUND_S
from tests.support.pictures import make_idefics

pytestmark = pytest.mark.usefixtures("forked_engines")

ENGINE = """
import json, pathlib, sys
from vllm import LLM, SamplingParams
from tests.support.pictures import prompt
model, config, color, result = sys.argv[1:]
llm = LLM(model, dtype="float32", block_size=32, max_model_len=128, max_num_batched_tokens=128, max_num_seqs=2,
          num_gpu_blocks_override=32, enforce_eager=True, kv_transfer_config=json.loads(config))
prompts = [prompt(color, names=["picture-1"], words=50), prompt("red", words=50), prompt(color, words=50)]
params = SamplingParams(temperature=0, max_tokens=32, ignore_eos=True)
outputs = [llm.generate(one, params, use_tqdm=False)[0] for one in prompts]
pathlib.Path(result).write_text(json.dumps([(o.num_cached_tokens, list(o.outputs[0].token_ids)) for o in outputs]))
"""


@pytest.mark.deep
def test_the_answer_is_for_the_picture_and_not_for_its_name(tmp_path, monkeypatch):
    plan = Plan(model=str(make_idefics(tmp_path / "model")))
    for name, value in (plan.environment() | ONE_THREAD_PER_RANK | {"VLLM_ENABLE_V1_MULTIPROCESSING": "1"}).items():
        monkeypatch.setenv(name, value)
    log, result = tmp_path / "engines.log", tmp_path / "result.json"
    with running_local_store(tmp_path / "store", 64 << 20) as store:
        config = json.dumps(plan.kv_transfer_config(store.master_address))
        for color in ("red", "blue"):
            engine = start_session([sys.executable, "-c", ENGINE, plan.model, config, color, str(result)], log, "ab")
            try:
                assert engine.wait(BOUND_S) == 0, log.read_text()
            finally:
                end_session(engine)
    hits, (named_blue, red, blue) = zip(*json.loads(result.read_text()), strict=True)
    assert named_blue == blue != red
    assert hits == (0, 64, 0)
