"""Adapters in vLLM's real scheduler with a real store: blocks are shared by what an adapter holds, not by its name."""

from tests.support.live import PROMPT
from tests.unit.identity.engines import make_adapter


def test_an_adapter_is_shared_by_content(engines, tmp_path):
    adapter = make_adapter(tmp_path / "a")
    assert engines().serve_with("cold", PROMPT, adapter=adapter) == 0
    assert engines().serve_with("warm", PROMPT, adapter=adapter) == 16
    make_adapter(adapter, scale=1.5)
    assert engines().serve_with("other bytes under the name", PROMPT, adapter=adapter) == 0
    make_adapter(adapter)
    assert engines().serve_with("the first again", PROMPT, adapter=adapter) == 16


def test_nothing_is_shared_after_a_change_under_a_running_engine(engines, tmp_path):
    adapter = make_adapter(tmp_path / "a")
    engine = engines()
    engine.serve_with("first", PROMPT, adapter=adapter)
    stored = len(engine.stored_keys())
    assert stored == 5
    make_adapter(adapter, scale=1.5)
    engine.pool.evict_blocks(set(range(engine.pool.num_gpu_blocks)))
    assert engine.serve_with("second", PROMPT, adapter=adapter) == 0
    assert len(engine.stored_keys()) == stored
    snapshot = engine.connector.snapshot()
    assert (snapshot["blocks_pinned"], snapshot["open_jobs"], snapshot["generations"]) == (0, 0, 0)
