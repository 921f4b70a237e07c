"""Each published model, with default settings: kvledger starts, hits are right, and a lost object is harmless."""

import pytest

from tests.published.catalog import DEPLOYMENTS
from tests.published.client import running_trials
from tests.support.releases import since

pytestmark = since(35)
AWAITS_FIX = ("kimi-k3-dspark", "kimi-k3.1", "kimi-k3-tp1", "qwen3.5-397b-tp1", "mimo")
awaits_fix = pytest.mark.xfail(strict=False, reason="a known fault; --runxfail shows it")


@pytest.fixture(scope="module")
def trials(tmp_path_factory):
    with running_trials(tmp_path_factory.mktemp("published")) as trials:
        yield trials


@pytest.fixture(params=[pytest.param(name, marks=[awaits_fix] * name.startswith(AWAITS_FIX)) for name in DEPLOYMENTS])
def report(request, trials):
    return trials.report(request.param)


def test_kvledger_starts_where_the_in_tree_connector_does(report):
    assert report["in_tree_refusal"] is None
    assert report["refusal"] is None


def test_the_reference_is_a_right_hit_in_vllms_own_cache(report):
    own = report["own_hit"]
    assert not own["loaded"]
    assert own["hit_tokens"] > 0
    assert own["hit_blocks"]
    assert own["wrong"] == []


def test_a_hit_gives_each_rank_its_own_bytes(report):
    assert report["store_hit"]["loaded"]
    assert report["store_hit"]["wrong"] == []


def test_a_hit_is_as_long_as_vllms_own(report):
    assert report["store_hit"]["hit_tokens"] == report["own_hit"]["hit_tokens"]
    assert report["store_hit"]["hit_blocks"] == report["own_hit"]["hit_blocks"]


def test_a_lost_object_costs_only_a_computation(report):
    lost = report["lost_object"]
    assert lost["loaded"]
    assert lost["hit_tokens"] < report["store_hit"]["hit_tokens"]
    assert lost["wrong"] == []
    assert lost["tokens"] == 1


@awaits_fix
@pytest.mark.parametrize(
    ("deployment", "objects_per_block", "token_bytes"),
    [
        # 24 MLA layers, each with a latent vector of 512 + 64 numbers in bfloat16
        ("kimi-k3-tp8", 1, 24 * (512 + 64) * 2),
        # 15 attention layers and the draft's, each with 2 heads of 256 keys and 256 values in bfloat16
        ("qwen3.5-397b-tp8", 2, 16 * 2 * (256 + 256) * 2),
    ],
)
def test_copies_beside_recurrent_state_are_stored_once(trials, deployment, objects_per_block, token_bytes):
    stored = trials.report(deployment)["stored"]
    [attention] = [group for group in stored if group["kind"] == "full"]
    assert attention["objects"] == attention["blocks"] * objects_per_block
    assert attention["bytes"] / attention["tokens"] == pytest.approx(token_bytes, rel=0.001)  # checksums add a little
    assert {group["objects"] / group["blocks"] for group in stored if group["kind"] == "state"} == {8}
