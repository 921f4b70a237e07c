"""The main job on every kind of cache that vLLM's CPU build can run: groups with windows, chunks, recurrent state."""

import json
import random
from pathlib import Path
from typing import Any

import pytest
from packaging.version import Version

from harness.children import run_module
from harness.model import default_model
from kvledger.cli.doctor import vllm_version
from kvledger.local_store.attachment import running_local_store
from tests.support import processes
from tests.support.demos import ONE_THREAD_PER_RANK, assert_all_holds, run_demo
from tests.support.families import FAMILIES, make_draft, make_family
from tests.support.tiny_servers import TinyModel, assert_store_hits_equal, fill_store

RELEASE = Version(vllm_version()).release[:2]
ORDINARY = {"gemma3": {"PYTHONOPTIMIZE": "1"}, "granite4": {}}
"""Whose groups differ most, each with its environment: nothing may rest on an `assert`. The others cost minutes each, and run
with `-m deep`."""
POOL_BLOCKS = 76  # all groups take theirs from one pool: room for the longest prompt, too little for eight
NEW_TOKENS = 200  # beyond each window


@pytest.mark.parametrize(
    "family", [pytest.param(name, marks=[] if name in ORDINARY else pytest.mark.deep) for name in FAMILIES]
)
def test_family(family: str, tmp_path: Path) -> None:
    model = make_family(family, tmp_path / family, like=default_model(1))
    sizes = ["--pool-blocks", str(POOL_BLOCKS), "--new-tokens", str(NEW_TOKENS)]
    variables = ORDINARY.get(family, {})
    assert_all_holds(*run_demo(tmp_path, tmp_path / "references", "--model", str(model), *sizes, **variables))


@pytest.mark.deep
@pytest.mark.parametrize("family", ["qwen3_next", "gemma4"])
def test_served_family(family: str, tmp_path: Path, environment: dict[str, str]) -> None:
    """After a restart, hits from the store answer as vLLM's own hits did."""
    model = TinyModel.make(family, tmp_path)
    with model.serving(tmp_path / "first.log", environment) as served:
        own_hits = fill_store(served)
    with model.serving(tmp_path / "second.log", environment) as served:
        assert_store_hits_equal(served, own_hits, model.dtype)


@pytest.mark.deep
@pytest.mark.skipif(RELEASE >= (0, 34), reason="vLLM's CPU runner without Triton refuses speculative decoding")
@pytest.mark.parametrize("method", ["eagle", "ngram"])
def test_speculative_decoding(method: str, tmp_path: Path) -> None:
    """What a draft model caches is stored with the rest: from the store, as many of its tokens are accepted."""
    model = make_family("llama", tmp_path / "llama", like=default_model(1))
    facts = {"method": method, "num_speculative_tokens": 2}
    if method == "eagle":
        facts["model"] = str(make_draft(model, tmp_path / "draft"))
    else:
        facts["prompt_lookup_max"] = 3
    figures = run_demo(
        tmp_path, tmp_path / "references", "--model", str(model), "--speculative-config", json.dumps(facts)
    )
    assert_all_holds(*figures)
    assert method == "ngram" or min(figures[1]["drafts_accepted"]) > 0.8


def talk(folder: Path, prompts: list[list[int]], **engine: Any) -> dict[str, Any]:
    """What an engine of its own says to these."""
    variables = ONE_THREAD_PER_RANK | {"VLLM_ENABLE_V1_MULTIPROCESSING": "0", "VLLM_CPU_KVCACHE_SPACE": "1"}
    return run_module(
        "tests.support.talk",
        {"prompts": prompts, "engine": engine},
        folder / "talk",
        processes.environment(**variables),
    )


@pytest.mark.deep
def test_hits_within_a_block(tmp_path: Path) -> None:
    """Of recurrent state and attention beside it: a talk goes on, in a new process, where its last prompt has ended."""
    model = str(make_family("granite4", tmp_path / "granite4", like=default_model(1)))
    choose = random.Random(1)
    first = [[choose.randrange(1000, 40000) for _ in range(count)] for count in (40, 300, 700)]
    then = [[*prompt, *(choose.randrange(1000, 40000) for _ in range(50))] for prompt in first]
    right = talk(tmp_path, then, model=model, enable_prefix_caching=False)["tokens"]
    with running_local_store(tmp_path / "store", 1 << 30) as store:
        extra = {"master_server_address": store.master_address, "mode": "standalone-store"}
        hybrid = {
            "model": model,
            "block_size": 128,
            "prefix_match_unit": 32,
            "kv_transfer_config": {
                "kv_connector": "MooncakeLedgerConnector",
                "kv_role": "kv_both",
                "kv_connector_extra_config": extra,
            },
        }
        stored = talk(tmp_path, first, **hybrid)["snapshot"]
        again = talk(tmp_path, then, **hybrid)
    assert stored["store_jobs"]["done"] > 3
    assert again["cached"] == [32, 288, 672]
    assert again["tokens"] == right
    assert again["snapshot"]["blocks_pinned"] == 0
