"""An engine whose blocks vLLM has split without notice does not use the store."""

import pytest

from kvledger_conformance.engine import compat

pytestmark = [pytest.mark.vllm_contract, pytest.mark.vllm_interface]


def test_a_rank_compares_its_tensors_with_the_namespace(engines, monkeypatch):
    def split(cache, **options):
        view = whole(cache, **options)
        blocks, heads, tokens, content = view.shape
        return view.view(2 * blocks, heads, tokens // 2, content)

    whole = compat.layer_view
    monkeypatch.setattr(compat, "layer_view", split)
    rank = engines(heads=2, share_tp="off").ranks[0].connector
    assert "kv_caches['layer0'] = 'kernel blocks of 2 tokens'" in rank.snapshot()["without_store"]
