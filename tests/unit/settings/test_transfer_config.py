"""The check of kvledger's place in `--kv-transfer-config`."""

import pytest

from kvledger.plugin import NAME
from kvledger.settings.transfer_config import check_transfer_config, children_of
from tests.unit.refusals import refuses


def check(*children, outer="MultiConnector", lookups=True, vllm="0.32.0", **more):
    extra = {"connectors": [{"kv_connector": name} for name in (*children, NAME)]}
    config = {"kv_connector": outer, "kv_connector_extra_config": extra} | more
    return check_transfer_config(config, vllm, loads=lookups)


@pytest.mark.parametrize("policy", [{}, {"kv_load_failure_policy": "fail"}, {"kv_load_failure_policy": None}], ids=str)
def test_only_a_child_that_loads_needs_the_policy_recompute(policy):
    assert check(outer=NAME, **policy) == check(lookups=False, **policy) == []
    with refuses("kv_load_failure_policy"):
        check(**policy)


@pytest.mark.parametrize(
    ("sibling", "vllm", "warnings"),
    [("MooncakeConnector", "0.32.1", 1), ("MooncakeConnector", "0.33.0", 0), ("NixlConnector", "0.32.0", 0)],
)
def test_only_mooncakes_connector_on_vllm_0_32_gets_a_warning(sibling, vllm, warnings):
    assert len(check(sibling, vllm=vllm, kv_load_failure_policy="recompute")) == warnings


@pytest.mark.parametrize("extra", [None, "text", [], {}, {"connectors": 5}, {"connectors": [None, "text"]}], ids=str)
def test_a_malformed_list_has_no_children(extra):
    assert children_of({"kv_connector_extra_config": extra}) == []
