"""The layout that vLLM's own code chooses with kvledger on a CUDA platform, and the namespace that follows."""

import pytest
from vllm.config import KVTransferConfig
from vllm.platforms import current_platform
from vllm.v1.attention.backends.utils import resolve_kv_cache_layout

from tests.unit.identity.engines import engine_facts, make_model

ANY = ["LBNHC", "LBHNC", "BLNHC", "BLHNC"]


def kvledger(**settings):
    return {"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both", "kv_connector_extra_config": settings}


@pytest.fixture
def chosen(tmp_path, monkeypatch):
    """Returns the layout of the cache, and the layout in the namespace."""

    def choose(connector=None, backend=ANY, model=None, cuda=True, **engine):
        layouts = []

        def resolve(config, cache):
            monkeypatch.setattr(current_platform, "is_cuda", lambda: cuda)
            config.kv_transfer_config = KVTransferConfig(**connector or kvledger())
            cache.kv_cache_layout = resolve_kv_cache_layout(config, [backend]).name
            layouts.append(cache.kv_cache_layout)

        facts = engine_facts(make_model(tmp_path, config=model), change=resolve, **engine)
        return layouts[0], facts["cache"]["layout"]

    return choose


def test_vllm_keeps_its_layout_in_the_namespace_that_blocks_first_had_by_default(chosen):
    assert chosen() == ("LBNHC", "LBNHC")


def test_direct_engines_that_share_heads_get_whole_heads(chosen):
    assert chosen(kvledger(share_tp="on", transfer_mode="direct")) == ("LBHNC", "LBHNC")


@pytest.mark.parametrize(
    ("engine", "in_namespace"),
    [
        ({}, "LBHNC"),
        ({"cuda": False}, "BLHNC"),
        ({"block_size": 256}, "BLHNC"),
        ({"model": {"sliding_window": 32}}, "BLHNC"),
        ({"model": {"indexer_head_dim": 32}}, "BLHNC"),
    ],
    ids=str,
)
def test_a_backend_that_needs_blocks_first_keeps_its_namespace(chosen, engine, in_namespace):
    assert chosen(backend=["BLHNC"], **engine) == ("BLHNC", in_namespace)


def test_a_layout_that_the_user_names_keeps_its_namespace(chosen, monkeypatch):
    monkeypatch.setenv("VLLM_KV_CACHE_LAYOUT", "BLHNC")
    assert chosen() == ("BLHNC", "BLHNC")


def test_under_multi_connector_another_child_may_choose(chosen):
    children = [{"kv_connector": "OffloadingConnector", "kv_role": "kv_both"}, kvledger()]
    assert chosen(kvledger(connectors=children) | {"kv_connector": "MultiConnector"}) == ("LBHNC", "LBHNC")
