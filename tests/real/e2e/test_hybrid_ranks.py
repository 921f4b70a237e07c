"""The main job on a hybrid model with more ranks than KV heads, as Qwen3.5 has on 8 GPUs.

Both ranks hold the same KV head, but each rank holds its own half of the recurrent state.
"""

from pathlib import Path

import pytest

from tests.support.tiny_servers import TinyModel, assert_store_hits_equal, fill_store

pytestmark = pytest.mark.usefixtures("forked_engines")

TWO_RANKS = "--tensor-parallel-size=2"


def test_hits_after_a_restart_answer_as_vllms_own_hits(tmp_path: Path, environment: dict[str, str]) -> None:
    model = TinyModel.make("qwen3_next_one_head", tmp_path)
    with model.serving(tmp_path / "first.log", environment, TWO_RANKS) as served:
        own_hits = fill_store(served)
    with model.serving(tmp_path / "second.log", environment, TWO_RANKS) as served:
        assert_store_hits_equal(served, own_hits, model.dtype)
