"""The smallest and the broken updates, on engines with two ranks. No request hits KV of other weights."""

import pytest

from harness.children import CallError
from harness.serving import ledger
from tests.real.e2e.rl.frameworks import RESET, nemo_separate
from tests.real.e2e.rl.replicas import ENDLESS, assert_right, hits, in_ranks, replay
from tests.real.e2e.rl.weights import FULL_HIT, WIDTH
from tests.support.releases import since

VALUES = "model.layers.0.self_attn.v_proj.weight"
ROW = WIDTH - 21
"""The second rank holds the second half of the rows."""
SURVIVES = since(36)
"""If a call fails on the first rank, vLLM 0.32 leaves the second rank's reply unread. The next step then ends the engine."""


@pytest.fixture
def engines(site):
    """The reference and two replicas."""
    connector = ledger(site.store.master_address)
    connector["kv_connector_extra_config"]["read_only_calls"] = ["report_device"]
    replicas = [site.shared(tensor_parallel_size=2, kv_transfer_config=connector, seed=seed) for seed in (1, 2)]
    return [site.shared(tensor_parallel_size=2), *replicas]


def change_one_value(matrix):
    matrix[ROW, 77] += 1


def swap_two_rows(matrix):
    matrix[[ROW, ROW + 1]] = matrix[[ROW + 1, ROW]]


def swap_the_ranks(matrix):
    matrix.copy_(matrix.roll(WIDTH // 2, dims=0))


def test_earlier_weights_get_their_hits_back(engines, site, run):
    reference, *replicas = engines
    prompt = run.prompt()
    history = [run.weights(), site.start_weights, run.weights()]
    for first_hit in (0, FULL_HIT):
        for weights in history:
            replay(nemo_separate(weights), *engines)
            assert hits(reference, replicas, prompt) == [first_hit, FULL_HIT]


@pytest.mark.parametrize("change", [change_one_value, swap_two_rows, swap_the_ranks])
def test_the_smallest_update_gives_new_keys(change, engines, run):
    reference, *replicas = engines
    tensors = run.tensors()
    prompt = run.prompt()
    replay(nemo_separate(run.weights(tensors)), *engines)
    assert hits(reference, replicas, prompt) == [0, FULL_HIT]
    before = reference.compute(prompt)

    change(tensors[VALUES])
    replay(nemo_separate(run.weights(tensors)), *engines)
    assert not before.equal(reference.compute(prompt))
    assert hits(reference, replicas, prompt) == [0, FULL_HIT]


@pytest.mark.parametrize("method", ["probe", "report_device"])
def test_probes_beside_running_requests_cost_no_hit(method, engines, run):
    reference, first, second = engines
    replay(nemo_separate(run.weights()), *engines)
    prompts = [run.prompt() for _ in range(6)]
    for prompt in prompts[::2]:
        second.ask(prompt)

    running = first.send(run.prompt(), ENDLESS)
    requests = []
    for prompt in prompts:
        requests.append(first.send(prompt))
        replay([in_ranks(method)] * 2, first)
    answers = [first.answer(request) for request in requests]
    assert len(first.answer(running).tokens) < ENDLESS
    first.do("abort", request_id=running)
    first.await_saves()

    for answer, prompt in zip(answers, prompts, strict=True):
        assert_right(answer, reference.compute(prompt))
    assert [answer.hit for answer in answers] == [FULL_HIT, 0] * 3
    for prompt in prompts[1::2]:
        assert hits(reference, [second], prompt) == [FULL_HIT]


@pytest.mark.needs_newest_vllm
@pytest.mark.parametrize(
    "failing_ranks",
    [[1], pytest.param([0], marks=SURVIVES), pytest.param([0, 1], marks=SURVIVES)],
    ids=["second", "first", "both"],
)
def test_an_update_that_fails_halfway_shares_with_neither_version(failing_ranks, engines, run):
    reference, broken, healthy = engines
    versions = [run.weights(), run.weights()]
    stored = run.prompt()
    for weights in versions:
        replay(nemo_separate(weights), *engines)
        assert hits(reference, [healthy, broken], stored) == [0, FULL_HIT]

    for engine in (reference, broken):
        with pytest.raises(CallError, match="the trainer has gone"):
            replay([RESET, in_ranks("fail_halfway", versions[0], failing_ranks)], engine)
    prompt = run.prompt()
    assert hits(reference, [broken], stored) == [0]
    assert hits(reference, [broken], prompt) == [0]

    for weights in versions:
        replay(nemo_separate(weights), *engines)
        assert hits(reference, [healthy, broken], prompt) == [0, FULL_HIT]
