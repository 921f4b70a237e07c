"""KV that another engine hands over may be forged or wrong, so it reaches the store only if the operator has asked for that.

vLLM's scheduler and NIXL connector are real, and so is kvledger beside them. The link between the engines is simulated.
"""

import contextlib
import dataclasses

import pytest

from kvledger_conformance.connectors.nixl import kvledger_nixl
from kvledger_conformance.engine.compat import Shape
from kvledger_conformance.properties import Violation
from kvledger_conformance.suite.driver import driving

pytestmark = pytest.mark.vllm_interface


def with_decoder(**own):
    """The pair of the guide, with another configuration for the decoder's kvledger. The prefiller saves nothing."""

    def prepare(setup):
        handover, ours = kvledger_nixl.prepare(setup)["connectors"]
        settings = ours["kv_connector_extra_config"]
        settings.pop("save_decode_cache", None)
        if setup.peer is None:
            return {"connectors": [handover, ours | {"kv_role": "kv_consumer"}]}
        return {"connectors": [handover, ours | {"kv_role": "kv_both", "kv_connector_extra_config": settings | own}]}

    return dataclasses.replace(kvledger_nixl, prepare=prepare)


def ask(pair, name, blocks, tail):
    pair.run([{"do": "add", "name": name, "blocks": blocks, "tail": tail, "tokens": 9}, {"do": "finish"}])


def faults(pair):
    return pair.engine.connector._connectors[1].snapshot()["faults"]


def test_by_default_nothing_is_saved_that_rests_on_a_handover():
    with driving(with_decoder(), Shape()) as pair:
        ask(pair, "a", "abc", tail=1)
        assert not pair.world.objects
        assert faults(pair) == {"handover not saved": 1}

        [handed_over] = pair.engine.requests.values()
        pair.engine.add(
            "on top", [*handed_over.prompt_token_ids, *range(700, 708)], 1
        )  # no handover, but it hits those blocks
        pair.do("finish")
        assert not pair.world.objects

        pair.engine.add("on its own", list(range(800, 809)), 1)
        pair.do("finish")
        assert len(pair.world.objects) == 2


def test_save_decode_cache_trusts_a_handover():
    with driving(with_decoder(save_decode_cache=True), Shape()) as pair:
        ask(pair, "a", "abc", tail=1)
        assert (len(pair.world.objects), faults(pair)) == (5, {})


@pytest.mark.parametrize("tail", [2, 3, 4])
def test_an_answer_whose_window_began_in_no_block_is_never_saved(tail):
    """vLLM's bug T37 needs a prompt of 19 tokens here: the last token's window begins one position before a block."""
    shape, is_edge = Shape(windows=(None, 8), num_blocks=30), tail == 3
    wrong_read = (
        pytest.raises(Violation, match="computes on wrong KV in block 0") if is_edge else contextlib.nullcontext()
    )
    with wrong_read, driving(with_decoder(save_decode_cache=True), shape) as pair:
        ask(pair, "a", "abcd", tail)
        assert bool(pair.world.objects) != is_edge, "wrong KV is saved, or right KV is not"
        assert faults(pair) == ({"handover without its window": 1} if is_edge else {})
