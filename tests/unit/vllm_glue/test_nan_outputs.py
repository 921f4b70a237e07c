"""The search for NaN in the cases that no runner on a CPU has. `tests/real/e2e/test_nan.py` has real runners."""

import gc
import importlib.util
import weakref
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from vllm.v1.outputs import AsyncModelRunnerOutput

from kvledger.vllm_glue import nan_outputs
from kvledger.vllm_glue.interface import check_names
from kvledger.vllm_glue.nan_outputs import RUNNERS, Batch, NanSearch, Watch, names_of, watch_outputs

pytestmark = pytest.mark.vllm_interface

V2 = "vllm.v1.worker.gpu.model_runner:GPUModelRunner"
NAMES, STARTS = ["a", "b", "c"], [0, 2, 5, 6]


def hidden_states(*nan_rows, dtype=torch.bfloat16, width=(67,)):
    """Six tokens, and two rows of padding."""
    states = torch.full((8, *width), torch.finfo(dtype).max, dtype=dtype)
    for row in nan_rows:
        states[row].view(-1)[row * 9] = -torch.nan
    return states


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
@pytest.mark.parametrize("width", [(67,), (4, 17)])
@pytest.mark.parametrize(
    ("rows", "found"),
    [((), {}), ((6, 7), {}), ((1,), {"a": 1}), ((2, 4), {"b": 2}), ((0, 5, 6), {"a": 1, "c": 1})],
)
def test_each_row_counts_for_its_request_and_padding_for_nobody(dtype, width, rows, found):
    states = hidden_states(*rows, dtype=dtype, width=width)
    assert NanSearch(Batch(states, 6, NAMES, STARTS), None).result() == found


class Later(AsyncModelRunnerOutput):
    def __init__(self, counts):
        self._counts = counts

    def get_output(self):
        return SimpleNamespace(num_nans_in_logits=self._counts)

    def get_kv_connector_output(self):
        return "reports"


class Runner:
    """Calls its methods as vLLM's V2 runner does, and then reuses its buffers."""

    adaptive_verification = None
    counts = None

    def __init__(self):
        Watch(self, RUNNERS[V2])

    def sample(self, hidden_states, input_batch, _grammar):
        hidden_states.zero_()
        input_batch.query_start_loc.zero_()

    def sample_tokens(self, states, on_device=STARTS):
        starts = {"query_start_loc_np": np.array([*STARTS, 6]), "query_start_loc": torch.tensor(on_device)}
        if states is not None:  # otherwise this is no last pipeline stage
            self.sample(states, SimpleNamespace(req_ids=NAMES, num_tokens=6, **starts), None)
        return Later(self.counts)

    def pool(self):
        raise NotImplementedError


def test_each_output_in_flight_has_the_result_of_its_own_step():
    runner = Runner()
    outputs = [runner.sample_tokens(states) for states in (hidden_states(0), None, hidden_states(), hidden_states(5))]
    assert [output.get_output().num_nans_in_logits for output in outputs] == [{"a": 1}, None, None, {"c": 1}]
    assert outputs[0].get_kv_connector_output() == "reports"


def test_with_adaptive_verification_the_device_says_whose_a_row_is():
    runner = Runner()
    runner.adaptive_verification = object()
    assert runner.sample_tokens(hidden_states(2), [0, 3, 5, 6]).get_output().num_nans_in_logits == {"a": 1}


def test_vllms_own_counts_stay():
    runner = Runner()
    runner.counts = {"a": 0, "b": 500, "c": 0}
    assert runner.sample_tokens(hidden_states(0, 4)).get_output().num_nans_in_logits == {"a": 1, "b": 500, "c": 0}


def test_an_error_of_the_search_ends_no_step(caplog):
    with mock.patch.object(nan_outputs, "NanSearch", side_effect=AttributeError("a plugin's batch")):
        assert isinstance(Runner().sample_tokens(hidden_states()), Later)
    assert "bug in the search for NaN" in caplog.text


def test_the_wrappers_do_not_keep_the_model_in_memory():
    gc.disable()
    try:
        runner = weakref.ref(Runner())
        assert runner() is None
    finally:
        gc.enable()


def test_an_unknown_runner_is_left_alone():
    runner = SimpleNamespace()
    assert (watch_outputs(SimpleNamespace(model_runner=runner)), vars(runner)) == (False, {})


@pytest.mark.parametrize("path", RUNNERS)
def test_each_runner_of_this_release_has_the_names(path):
    if importlib.util.find_spec(path.partition(":")[0]) is None:
        pytest.skip("this release has no such runner")
    check_names(names_of(path))
