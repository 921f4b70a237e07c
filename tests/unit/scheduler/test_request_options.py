"""What one request may ask of the store, and what becomes of one that cannot be understood."""

import pytest
from vllm import SamplingParams
from vllm.v1.request import Request

from kvledger.runtime.faults import Faults
from kvledger.scheduler.request_options import NOTHING, USUAL, Options, RequestOptions


def request(params: object) -> Request:
    """vLLM's own, as its API makes it of the field `kv_transfer_params`."""
    sampling = SamplingParams(max_tokens=1, extra_args={"kv_transfer_params": params})
    return Request("r", [1, 2, 3], sampling, None)


@pytest.mark.parametrize("params", [None, {}, 5, "kvledger", {"do_remote_decode": True, "lmcache.skip_save": "yes"}])
def test_a_request_that_asks_nothing_of_kvledger_is_stored_and_loaded(params):
    faults = Faults("test")
    assert Options(faults).of(request(params)) is USUAL
    assert faults.counts() == {}


@pytest.mark.parametrize(
    ("given", "load", "most_stored", "keep"),
    [
        ({}, True, USUAL.most_stored, False),
        ({"load": False}, False, USUAL.most_stored, False),
        ({"store": False}, True, 0, False),
        ({"store": False, "max_store_tokens": 100}, True, 0, False),
        ({"max_store_tokens": 100, "keep": True}, True, 100, True),
        ({"max_store_tokens": 0}, True, 0, False),
    ],
)
def test_options(given, load, most_stored, keep):
    options = Options(Faults("test")).of(request({"kvledger": given}))
    assert (options.load, options.most_stored, options.keep) == (load, most_stored, keep)


@pytest.mark.parametrize(
    ("given", "named"),
    [("off", "'off'"), ({"stroe": False}, "'stroe'"), ({"store": "no"}, "store = 'no'"), ({"store": 0}, "store = 0")]
    + [({"load": True, "max_store_tokens": wrong}, f"max_store_tokens = {wrong}") for wrong in (True, -1, None)],
)
def test_what_cannot_be_understood_is_neither_stored_nor_loaded_and_said_once(given, named, caplog):
    faults = Faults("test")
    options, asking = Options(faults), request({"kvledger": given})
    assert options.of(asking) is options.of(asking) is NOTHING
    assert (NOTHING.load, NOTHING.most_stored) == (False, 0)
    assert faults.counts() == {"request options refused": 1}
    assert named in caplog.messages[0]


@pytest.mark.parametrize(
    ("keep", "keep_s"),
    [
        (0, 0),
        (1, 1),
        (2.5, 2.5),
        ("90", 90),
        ("90s", 90),
        ("10m", 600),
        ("0.5h", 1800),
        ("24h", 86_400),
        (1e300, 86_400),
    ],
)
def test_keep_accepts_a_duration_and_cuts_it_to_a_day(keep, keep_s):
    assert Options(Faults("test")).of(request({"kvledger": {"keep": keep}})) == RequestOptions(keep_s=keep_s)


@pytest.mark.parametrize("keep", [-1, float("nan"), "", "10ms", "-1s", "true", None, [1]])
def test_a_wrong_duration_is_refused(keep):
    assert Options(Faults("test")).of(request({"kvledger": {"keep": keep}})) is NOTHING


def test_a_long_value_is_cut_in_the_log(caplog):
    Options(Faults("test")).of(request({"kvledger": {"keep": "x" * 10_000}}))
    assert len(caplog.messages[0]) < 300


def test_options_go_with_their_request():
    options = Options(Faults("test"))
    first, second = request({"kvledger": {"store": False}}), request({"kvledger": {"load": False}})
    assert (options.of(first), options.of(second)) == (RequestOptions(store=False), RequestOptions(load=False))


@pytest.mark.parametrize(
    ("limit", "own", "most_stored"),
    [
        (8, None, 8),
        (0, None, 0),
        (8, {"max_store_tokens": 4}, 4),
        (8, {"max_store_tokens": 12}, 8),
        (8, {"store": False}, 0),
    ],
)
def test_the_lower_of_vllms_limit_and_kvledgers_limit_holds(limit, own, most_stored):
    options = Options(Faults("test")).of(request({"max_offload_tokens": limit} | ({"kvledger": own} if own else {})))
    assert (options.load, options.most_stored) == (True, most_stored)


@pytest.mark.parametrize("limit", [-1, "8", True, 8.0, None])
def test_a_wrong_limit_of_vllm_is_ignored_and_counted(limit):
    faults = Faults("test")
    assert Options(faults).of(request({"max_offload_tokens": limit})) == USUAL
    assert faults.counts() == ({} if limit is None else {"request option ignored": 1})
