"""Engines in which some cache groups are copies and others are shares, under vLLM's scheduler and on a real store."""

import collections
import logging

import pytest
import torch

from kvledger.cache.samples import differing_layer
from kvledger.cli.stored import by_namespace
from kvledger.keys import parse_key
from kvledger.protocol import StepPlan
from kvledger_conformance.engine.compat import STATE
from kvledger_conformance.properties import Violation
from tests.formal.twins.shares_as_copies import put_back

pytestmark = pytest.mark.vllm_interface

PROMPT = list(range(100, 117))
HYBRID = {"windows": (None, STATE), "ranks": 4, "heads": 2}
LATENT_HYBRID = {"windows": (None, STATE), "ranks": 4, "heads": 8, "latent": True}
MORE_WINDOW_HEADS = {"windows": (None, 6), "ranks": 4, "heads": 1, "window_heads": 2}


def shards_by_group(engine):
    shards = collections.defaultdict(set)
    for key in map(parse_key, engine.stored_keys()):
        shards[key.group].add(key.shard)
    return [sorted(shards[group]) for group in sorted(shards)]


@pytest.mark.parametrize(
    ("facts", "shards"),
    [
        (HYBRID, [[0, 2], [0, 1, 2, 3]]),
        (HYBRID | {"transfer_mode": "direct"}, [[0, 2], [0, 1, 2, 3]]),
        (HYBRID | {"depth": 2}, [[0, 2], [0, 1, 2, 3]]),
        # vLLM 0.35 hands over states only if its first stage has a recurrent layer, as every published hybrid does.
        (HYBRID | {"windows": (STATE, None), "heads": 1, "stages": 2, "depth": 2}, [[0, 1, 2, 3], [0, 2]]),
        (LATENT_HYBRID, [[0], [0, 1, 2, 3]]),
        (MORE_WINDOW_HEADS, [[0, 2], [0, 2]]),
        (HYBRID | {"store_copies_once": False}, [[0, 1, 2, 3]] * 2),
        ({"ranks": 2, "latent": True, "store_copies_once": False}, [[0, 1]]),
    ],
    ids=["hybrid", "direct", "two steps", "pipeline", "MLA", "more heads", "switched off", "MLA, switched off"],
)
def test_copies_are_stored_once_and_every_rank_loads_its_own_bytes(engines, facts, shards):
    """The one request ends in its first step, so its save must outlast the comparison of the samples."""
    cold, warm = engines(**facts), engines(**facts)
    cold.serve("a", PROMPT, max_tokens=1)
    assert shards_by_group(cold) == shards
    assert warm.serve("b", PROMPT) == 16
    cold.assert_right()
    warm.assert_right()


def test_kvledger_keys_counts_a_block_of_copies_as_whole(engines):
    engine = engines(**HYBRID)
    engine.serve("a", PROMPT, max_tokens=1)
    (space,) = by_namespace(engine.stored_keys())[0].values()
    counts = space.count_blocks()
    assert counts.whole == counts.blocks == 4 + 1  # the blocks of attention, and the last state


def test_without_the_check_a_share_that_is_taken_for_a_copy_gives_wrong_bytes(engines):
    with put_back(checked=False):
        cold, warm = engines(**HYBRID), engines(**HYBRID)
    cold.serve("a", PROMPT)
    with pytest.raises(Violation):
        warm.serve("b", PROMPT)


@pytest.mark.parametrize("facts", [HYBRID, HYBRID | {"depth": 2}, MORE_WINDOW_HEADS], ids=["state", "steps", "heads"])
def test_the_check_finds_a_share_that_is_taken_for_a_copy(engines, caplog, facts):
    with put_back(checked=True):
        cold, warm = engines(**facts), engines(**facts)
    with caplog.at_level(logging.ERROR, logger="kvledger"):
        for number in range(3):
            cold.add(f"r{number}", [number, *PROMPT])
        cold.run_to_idle()
    assert cold.stored_keys() == []
    assert cold.connector.snapshot()["never"] == ["load", "store"]
    assert "ranks are not copies: ranks 0 and " in caplog.text
    assert "store_copies_once: false" in caplog.text
    assert warm.serve("b", [0, *PROMPT]) == 0
    cold.assert_right()
    warm.assert_right()


def test_loaded_blocks_do_not_pass_the_check(engines):
    """Copies load the same object, so they agree on a loaded block whatever they would compute."""
    engines(ranks=2, heads=1).serve("a", PROMPT)
    warm = engines(ranks=2, heads=1)
    assert warm.serve("b", PROMPT, max_tokens=1) == 16
    assert warm.connector.scheduler_side._replication_check.has_work
    warm.serve("c", [7, *PROMPT])
    assert not warm.connector.scheduler_side._replication_check.has_work


@pytest.mark.parametrize(("second_seed", "differ"), [(1, False), (2, True)], ids=["copies", "shares"])
def test_ranks_compare_only_what_the_step_has_written_of_a_state(engines, second_seed, differ):
    """vLLM does not clear the block of a state, and a prefill writes only a part of ZAYA's ring of states."""
    engine = engines(windows=(None, STATE), ranks=2, heads=2, cell_floats=64)
    samples = []
    for rank, seed in zip(engine.ranks, (1, second_seed), strict=True):
        side, (*_, cache) = rank.connector.rank_side, rank.tensors.values()
        state = cache[3].view(torch.float32).view(-1)
        state.normal_(generator=torch.Generator().manual_seed(10 + rank.index))
        side.bind(StepPlan(side.parts.keys.agreement, samples=((1, 3),)))
        state[: len(state) // 4].normal_(generator=torch.Generator().manual_seed(seed))
        side.submit_saves(forward_failed=False)
        samples += side.collect().samples
    assert (differing_layer(*samples) is not None) == differ
