"""Engines that get new weights which kvledger cannot read: they share by the version that vLLM is told, and never otherwise.

vLLM's own EngineCore resets and is told versions here, and calls the scheduler sides.
"""

import pytest

from tests.support.live import PROMPT, LiveEngine

pytestmark = pytest.mark.vllm_interface

RUN = "run-7"


def update(engine: LiveEngine, weights: int, version: str | None, *, reset: bool = True) -> None:
    """vLLM's order: the caches are cleared, the weights arrive, and then their version."""
    if reset:
        assert engine.core.reset_prefix_cache(reset_connector=True)
    engine.requests.clear()  # their outputs are those of other weights
    engine.weights = weights
    if version is not None:
        engine.core.set_weight_version(version)


def hit_tokens(engine: LiveEngine, request_id: str = "a") -> int:
    """What a new request with the prompt hits in the store; its output must be that of the engine's weights."""
    hit = engine.serve(request_id, PROMPT)
    engine.assert_outputs()
    return hit


@pytest.fixture
def make(engines):
    """Makes engines of a training run, under vLLM's own loop."""
    return lambda run=RUN: engines(depth=2, training_run=run)


def test_two_engines_share_again_under_an_agreed_version(make):
    one, other = make(), make()
    for weights in (1, 2):
        for engine in (one, other):
            update(engine, weights, str(weights))
        assert (hit_tokens(one), hit_tokens(other)) == (0, 16)
    assert one.connector.snapshot()["faults"] == {}


def test_a_further_reset_before_the_first_request_changes_nothing(make):
    """Trainers that reset once more after the update."""
    one, other = make(), make()
    for engine in (one, other):
        update(engine, 1, "1")
    assert one.core.reset_prefix_cache(reset_connector=True)
    assert (hit_tokens(one), hit_tokens(other)) == (0, 16)


@pytest.mark.parametrize(
    ("runs", "versions"),
    [((RUN, RUN), ("1", "2")), ((RUN, "run-8"), ("1", "1")), (("", ""), ("1", "1")), ((RUN, RUN), (None, None))],
    ids=["other versions", "other runs", "no run", "not told"],
)
def test_engines_with_other_weights_stay_apart(make, runs, versions):
    one, other = map(make, runs)
    update(one, 1, versions[0])
    update(other, 2, versions[1])
    assert (hit_tokens(one), hit_tokens(other)) == (0, 0)


def test_weights_that_come_before_the_first_request_are_not_those_of_the_files(make):
    one, other = make(), make("")
    update(one, 1, "1", reset=False)
    assert (hit_tokens(one), hit_tokens(other)) == (0, 0)


def test_a_version_of_before_the_reset_is_that_of_the_old_weights(make):
    """Told when requests had come already. The next reset does not take that version for the version of the new weights."""
    one, other = make(), make()
    update(one, 1, "1")
    assert hit_tokens(one) == 0
    update(other, 1, None)
    assert hit_tokens(other) == 0
    other.core.set_weight_version("1")
    update(other, 2, None)
    assert hit_tokens(other) == 0
    assert "alone after a reset" in other.connector.snapshot()["faults"]


def test_kv_of_old_weights_is_never_stored_as_that_of_new_ones(make):
    """Weights that change under a prefix cache in use, as after vLLM's pause with mode "keep"."""
    engine = make()
    assert hit_tokens(engine) == 0
    stored = engine.stored_keys()
    engine.past = frozenset({"nothing-stale-after-reset"})  # what vLLM computes then is its own affair
    update(engine, 1, "1", reset=False)
    engine.add("b", [*PROMPT, *range(300, 308)])  # hits blocks of the old weights in vLLM's own cache
    engine.run_to_idle()
    assert engine.stored_keys() == stored
    assert "weights changed" in engine.connector.snapshot()["faults"]

    update(engine, 2, "2")
    assert hit_tokens(engine) == 0
    assert len(engine.stored_keys()) == 2 * len(stored)
