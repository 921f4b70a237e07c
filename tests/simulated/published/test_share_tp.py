"""With `share_tp: auto`, whatever keeps an engine from sharing with other tensor parallel sizes costs only that sharing."""

import pytest

from tests.simulated.published.catalog import Deployment
from tests.simulated.published.client import running_trials
from tests.support.releases import since

pytestmark = since(35)
ONE_GROUP = {"disable_hybrid_kv_cache_manager": True}
TWO_STAGES = {"pipeline_parallel_size": 2, "partition": "5,11"}
"""The first stage of Gemma 4 then has only layers with sliding windows."""


@pytest.fixture(scope="module")
def trials(tmp_path_factory):
    with running_trials(tmp_path_factory.mktemp("share_tp")) as trials:
        yield trials


def hit_once(trials, ranks, arguments, **settings):
    return trials.ask("hit_once", Deployment("Gemma 4 31B", ranks), arguments=ONE_GROUP | arguments, **settings)


@pytest.mark.parametrize(
    ("ranks", "arguments"),
    [(8, {}), (8, TWO_STAGES), (2, TWO_STAGES)],
    ids=["equal sizes and other heads", "only one stage has other heads", "only one stage has other sizes"],
)
def test_such_an_engine_hits_with_the_keys_of_share_tp_off(trials, ranks, arguments):
    auto, off = hit_once(trials, ranks, arguments), hit_once(trials, ranks, arguments, share_tp="off")
    assert (auto["hit"]["loaded"], auto["hit"]["wrong"]) == (True, [])
    assert auto["namespace"] == off["namespace"]


def test_with_share_tp_on_it_refuses_to_start(trials):
    with pytest.raises(Exception, match=r"share_tp = 'on'.*heads.*set share_tp to auto or off"):
        hit_once(trials, 8, {}, share_tp="on")
