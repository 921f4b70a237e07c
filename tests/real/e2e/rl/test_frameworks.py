"""Two replicas with a framework's documented settings get its calls, and so does a reference without a connector."""

import pytest

from kvledger_conformance.engine.compat import RELEASE
from tests.real.e2e.rl.frameworks import AT_START, MODES, RESET, nemo_in_flight, verl_separate
from tests.real.e2e.rl.recipes import replicas_of
from tests.real.e2e.rl.replicas import ENDLESS, assert_right, hits, replay
from tests.real.e2e.rl.weights import BLOCK, FULL_HIT


def in_modes(*names):
    by_name = {str(mode): mode for mode in MODES}
    return pytest.mark.parametrize("mode", [by_name[name] for name in names or by_name], ids=str)


@pytest.fixture
def engines(site, mode):
    """The reference and two replicas."""
    engines = [site.shared(), *replicas_of(mode.framework, site)]
    replay(AT_START[mode.framework], *engines)
    return engines


def update(mode, weights, *engines):
    """Returns the salt for these weights."""
    replay(mode.update(weights), *engines)
    return mode.salt(weights)


def go_on_and_abort(engine, request):
    """The request must still run, and compute one more block."""
    length = len(engine.answer(request).tokens) + BLOCK
    assert length <= len(engine.answer(request, length).tokens) < ENDLESS
    engine.do("abort", request_id=request)
    engine.await_saves()


@in_modes()
def test_replicas_share_after_each_update(mode, engines, run):
    reference, *replicas = engines
    prompt = run.prompt()
    for _ in range(3):
        salt = update(mode, run.weights(), *engines)
        if mode.update is nemo_in_flight:
            prompt = run.prompt()  # without a reset or a salt, vLLM's own cache serves the old KV
        assert hits(reference, replicas, prompt, salt=salt) == [0, FULL_HIT]
        assert replicas[0].key_prefix() == replicas[1].key_prefix()
        assert [replica.gauge("alone") + replica.gauge("muted") for replica in replicas] == [0, 0]
        replicas.reverse()


@in_modes()
def test_a_replica_that_misses_an_update_shares_only_after_it_has_caught_up(mode, engines, run):
    reference, current, late = engines
    update(mode, run.weights(), *engines)
    weights = run.weights()
    salt = update(mode, weights, current)
    of_current, of_late, for_later = (run.prompt() for _ in range(3))
    current.ask(of_current, salt=salt)
    current.ask(for_later, salt=salt)
    assert hits(reference, [late], of_current, salt=salt) == [0]
    assert hits(reference, [late], of_late, salt=salt) == [0]
    assert current.key_prefix() != late.key_prefix()

    update(mode, weights, reference, late)
    assert hits(reference, [current], of_late, salt=salt) == [0]
    assert hits(reference, [late], for_later, salt=salt) == [FULL_HIT]


@in_modes("prime_rl", "skyrl_async", "skyrl_offloading", "nemo_in_flight")
def test_a_rollout_that_runs_across_an_update_gives_no_old_kv_to_others(mode, engines, run):
    reference, first, second = engines
    old_salt = update(mode, run.weights(), *engines)
    prompt = run.prompt()
    expected = reference.ask(prompt, salt=old_salt)
    request = first.send(prompt, ENDLESS, salt=old_salt)
    assert first.answer(request).tokens[: len(expected.tokens)] == expected.tokens
    weights = run.weights()
    salt = update(mode, weights, first)
    go_on_and_abort(first, request)
    update(mode, weights, reference, second)

    # The rollout's next turn keeps its salt, and so computes on the old blocks in vLLM's own cache.
    next_turn = prompt + run.prompt()
    withheld = first.faults("old weights")
    mixed = first.ask(next_turn, salt=old_salt)
    assert_right(mixed, reference.ask(next_turn, salt=old_salt))
    assert not mixed.equal(reference.compute(next_turn))
    assert first.faults("old weights") > withheld

    assert hits(reference, [second], prompt, salt=old_salt) == [0]
    assert hits(reference, [second], next_turn, salt=old_salt) == [FULL_HIT]  # only the prompt, from its own cache
    assert hits(reference, [first, second], run.prompt(), salt=salt) == [0, FULL_HIT]


@in_modes("verl_separate")
def test_a_rollout_that_an_update_aborts_is_computed_anew_and_shared(mode, engines, run):
    reference, first, second = engines
    update(mode, run.weights(), *engines)
    prompt = run.prompt()
    request = first.send(prompt, ENDLESS)
    first.answer(request, BLOCK)
    update(mode, run.weights(), *engines)
    partial = first.answer(request, ENDLESS).tokens
    assert len(partial) < ENDLESS
    assert hits(reference, [second, first], prompt + partial[:BLOCK]) == [0, FULL_HIT + BLOCK]


@in_modes("skyrl_separate")
def test_a_rollout_that_an_update_preempts_is_computed_anew_and_shared(mode, engines, run):
    reference, first, second = engines
    salt = update(mode, run.weights(), *engines)
    prompt = run.prompt()
    request = first.send(prompt, ENDLESS, salt=salt)
    first.answer(request)
    update(mode, run.weights(), *engines)
    go_on_and_abort(first, request)
    assert hits(reference, [second], prompt, salt=salt) == [FULL_HIT]


@in_modes("verl_separate", "prime_rl", "skyrl_separate", "skyrl_async", "skyrl_offloading")
def test_requests_that_arrive_during_an_update_get_the_kv_of_the_new_weights(mode, engines, run):
    if mode.update is verl_separate and RELEASE > (0, 32):
        pytest.skip("vLLM 0.36 refuses requests during a pause that aborts")
    reference, first, second = engines
    update(mode, run.weights(), *engines)
    weights = run.weights()
    calls = mode.update(weights)
    prompts = [run.prompt() for _ in calls]
    for prompt in prompts:
        first.ask(prompt)
    replay([*calls, RESET], reference, first)
    for prompt in prompts:
        first.ask(prompt)

    if mode.update is verl_separate:  # its second call, the sleep, aborts all requests
        replay([calls.pop(0)], second)
        prompts.pop()
    requests = []
    for call, prompt in zip(calls, prompts, strict=True):
        replay([call], second)
        requests.append(second.send(prompt))
    answers = [second.answer(request) for request in requests]
    for answer, prompt in zip(answers, prompts, strict=True):
        assert_right(answer, reference.compute(prompt))
    assert [answer.hit for answer in answers] == [FULL_HIT] * len(prompts)
    assert hits(reference, [second, first], run.prompt()) == [0, FULL_HIT]


@in_modes("verl_colocated", "prime_rl", "skyrl_colocated", "nemo_colocated")
def test_a_restarted_replica_shares_as_soon_as_it_has_the_weights(mode, engines, run):
    reference, first, second = engines
    weights = run.weights()
    salt = update(mode, weights, *engines)
    too_early, prompt = (run.prompt() for _ in range(2))
    first.ask(too_early, salt=salt)
    first.ask(prompt, salt=salt)

    second.restart()
    replay(AT_START[mode.framework], second)
    assert second.ask(too_early, salt=salt).hit == 0, "wrong KV"
    update(mode, weights, second)
    assert hits(reference, [second], prompt, salt=salt) == [FULL_HIT]
    assert hits(reference, [second, first], run.prompt(), salt=salt) == [0, FULL_HIT]
