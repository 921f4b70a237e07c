"""A trainer replaces an adapter after each step, and keeps the adapter's name and number."""

import pytest

from tests.real.e2e.rl.frameworks import RESET_RUNNING, WAKE_CACHE, WAKE_WEIGHTS, verl_around
from tests.real.e2e.rl.recipes import replicas_of
from tests.real.e2e.rl.replicas import ENDLESS, call, hits, in_ranks, replay
from tests.real.e2e.rl.weights import FULL_HIT

WITH_ADAPTERS = {"enable_lora": True, "max_lora_rank": 8}


def verl(run, step):
    """The adapter arrives as tensors, and its path does not exist. Returns the calls, and the fields of later requests."""
    adapter = {"lora_name": "123", "lora_int_id": 123, "lora_path": "no_such_path"}
    write = in_ranks("receive_adapter", run.adapter(f"step-{step}"), adapter)
    return verl_around(write, level=1), {"adapter": adapter}


def prime_rl(run, step):
    """Each step has its own folder. The engine does not pause."""
    adapter = {"lora_name": "prime", "lora_int_id": 1, "lora_path": run.adapter(f"step-{step}")}
    return [call("add_lora", **adapter, load_inplace=True)], {"adapter": adapter, "salt": str(step)}


def skyrl_async(run, step):
    """Each step overwrites the same folder. The engine does not pause."""
    adapter = {"lora_name": "sky", "lora_int_id": 2, "lora_path": run.adapter("latest")}
    return [call("add_lora", **adapter, load_inplace=True)], {"adapter": adapter, "salt": str(step)}


def skyrl_colocated(run, step):
    calls, fields = skyrl_async(run, step)
    return [call("sleep", level=1), WAKE_WEIGHTS, *calls, RESET_RUNNING, WAKE_CACHE], fields


FRAMEWORKS = {verl: "verl", prime_rl: "prime-rl", skyrl_async: "SkyRL", skyrl_colocated: "SkyRL"}


@pytest.fixture
def engines(site, train):
    """The reference and two replicas."""
    engines = [site.shared(**WITH_ADAPTERS), *replicas_of(FRAMEWORKS[train], site, **WITH_ADAPTERS)]
    if train is verl:  # the base model replaces the dummy weights
        replay(verl_around(in_ranks("receive", site.start_weights), level=1), *engines)
    return engines


@pytest.mark.parametrize("train", FRAMEWORKS)
def test_replicas_share_each_version_of_an_adapter(train, engines, run):
    reference, *replicas = engines
    prompt = run.prompt()
    before = replicas[0].ask(prompt)
    for step in range(3):
        calls, fields = train(run, step)
        replay(calls, *engines)
        assert hits(reference, replicas, prompt, **fields) == [0, FULL_HIT]
        now = reference.compute(prompt, **fields)
        assert not now.equal(before)
        before = now
    assert hits(reference, [replicas[1]], prompt) == [FULL_HIT]  # the base model has kept its keys


@pytest.mark.parametrize("train", [verl, skyrl_async, skyrl_colocated])
def test_a_replica_that_misses_an_adapter_shares_only_after_it_has_caught_up(train, engines, run):
    reference, current, late = engines
    calls, fields = train(run, 0)
    replay(calls, *engines)
    assert hits(reference, [current, late], run.prompt(), **fields) == [0, FULL_HIT]
    calls, fields = train(run, 1)
    replay(calls, current)
    of_current, of_late, for_later = (run.prompt() for _ in range(3))
    current.ask(of_current, **fields)
    current.ask(for_later, **fields)
    assert hits(reference, [late], of_current, **fields) == [0]
    assert hits(reference, [late], of_late, **fields) == [0]

    replay(calls, reference, late)
    assert hits(reference, [current], of_late, **fields) == [0]
    assert hits(reference, [late], for_later, **fields) == [FULL_HIT]


BY_FILES = pytest.mark.xfail(
    reason="files name the first version that a replica serves from a path, and the ranks' digest names the later versions",
    raises=pytest.fail.Exception,
    strict=True,
)


@pytest.mark.parametrize("train", [verl, prime_rl, pytest.param(skyrl_async, marks=BY_FILES)])
def test_a_replica_that_joins_late_shares_its_first_adapter(train, engines, run):
    reference, early, late = engines
    calls, fields = train(run, 0)
    replay(calls, reference, early)
    early.ask(run.prompt(), **fields)
    found = []
    for step in (1, 2):
        calls, fields = train(run, step)
        replay(calls, *engines)
        found.append(hits(reference, [early, late], run.prompt(), **fields))
    assert found[1] == [0, FULL_HIT]
    if found[0] != [0, FULL_HIT]:
        pytest.fail(f"with the first adapter the replicas hit {found[0]}")  # only this failure may be expected


@pytest.mark.parametrize("train", [prime_rl, skyrl_async])
def test_a_rollout_that_runs_across_a_new_adapter_gives_no_old_kv_to_others(train, engines, run):
    reference, first, second = engines
    calls, old_fields = train(run, 0)
    replay(calls, *engines)
    assert hits(reference, [first, second], run.prompt(), **old_fields) == [0, FULL_HIT]
    prompt = run.prompt()
    request = first.send(prompt, ENDLESS, **old_fields)
    first.answer(request)
    calls, fields = train(run, 1)
    replay(calls, *engines)
    beside = run.prompt()
    first.answer(first.send(beside, **fields))
    assert len(first.answer(request).tokens) < ENDLESS
    first.do("abort", request_id=request)

    next_turn = prompt + run.prompt()
    of_rollout = fields | {"salt": old_fields["salt"]}
    is_mixed = first.ask(next_turn, **of_rollout).hit > 0  # vLLM's own cache has the old blocks if the path is the same
    assert hits(reference, [second], prompt, **of_rollout) == [0 if is_mixed else FULL_HIT]
    assert hits(reference, [second], next_turn, **of_rollout) == [FULL_HIT if is_mixed else 2 * FULL_HIT]
    assert hits(reference, [second], beside, **fields) == [FULL_HIT]
