"""The main job with sliding windows, with recurrent state, and with a draft. test_verify.py runs all other families."""

import json
from pathlib import Path

import pytest
from packaging.version import Version

from harness.model import default_model
from kvledger.cli.doctor import vllm_version
from tests.support.demos import assert_all_holds, run_demo
from tests.support.families import make_draft, make_family

pytestmark = pytest.mark.usefixtures("forked_engines")

RELEASE = Version(vllm_version()).release[:2]
POOL_BLOCKS = 76  # all groups take theirs from one pool: room for the longest prompt, too little for eight
NEW_TOKENS = 200  # beyond each window


@pytest.mark.parametrize(
    ("family", "flags", "variables"),
    [
        pytest.param("gemma3", [], {"PYTHONOPTIMIZE": "1"}, id="gemma3-without-asserts"),
        pytest.param("granite4", ["--compression", "off"], {}, id="granite4-not-packed"),
    ],
)
def test_family(family: str, flags: list[str], variables: dict[str, str], tmp_path: Path) -> None:
    model = make_family(family, tmp_path / family, like=default_model(1))
    sizes = ["--pool-blocks", str(POOL_BLOCKS), "--new-tokens", str(NEW_TOKENS)]
    assert_all_holds(*run_demo(tmp_path, tmp_path / "references", "--model", str(model), *sizes, *flags, **variables))


@pytest.mark.deep
@pytest.mark.skipif(RELEASE >= (0, 34), reason="vLLM's CPU runner without Triton refuses speculative decoding")
def test_speculative_decoding(tmp_path: Path) -> None:
    """What a draft model caches is stored with the rest: from the store, as many of its tokens are accepted."""
    model = make_family("llama", tmp_path / "llama", like=default_model(1))
    facts = {"method": "eagle", "num_speculative_tokens": 2, "model": str(make_draft(model, tmp_path / "draft"))}
    figures = run_demo(
        tmp_path, tmp_path / "references", "--model", str(model), "--speculative-config", json.dumps(facts)
    )
    assert_all_holds(*figures)
    assert min(figures[1]["drafts_accepted"]) > 0.8
