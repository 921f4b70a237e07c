"""An engine that sleeps and wakes: its KV memory is another one then, at the same addresses.

vLLM's own `EngineCore.sleep` and `wake_up` pause and reset. The executor of `support/calls.py` does the workers' part.
"""

from types import SimpleNamespace
from typing import Any

import pytest
from vllm.config import KVTransferConfig

from kvledger.connector import MooncakeLedgerConnector
from kvledger.errors import ConfigError, StoreError
from kvledger.vllm_glue import empty_steps
from kvledger.vllm_glue.empty_steps import EmptySteps
from kvledger.worker.build import check_sleep_mode
from tests.support.calls import with_calls
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, LiveEngine
from tests.support.ranks import hold

BLOCKS = 5


@pytest.fixture
def make(engines):
    """Makes engines that can sleep."""
    return lambda **settings: with_calls(engines(depth=2, **settings))


def registered(engine: LiveEngine) -> bool:
    """Whether the store's client knows the KV memory: it refuses to register what is registered."""
    memory, client = next(iter(engine.ranks[0].tensors.values())), engine.clients["rank0"]
    try:
        client.register(memory.data_ptr(), memory.nbytes)
    except StoreError:
        return True
    client.unregister(memory.data_ptr())
    return False


@pytest.mark.parametrize("mode", ["staged", "direct"])
def test_what_is_stored_and_loaded_after_a_sleep_is_right(make, mode):
    """And nothing of before is hit: vLLM resets its caches to sleep."""
    engine = make(transfer_mode=mode)
    engine.serve("a", PROMPT)
    for number in (1, 2):
        engine.core.sleep()
        assert not registered(engine)
        engine.core.wake_up()
        assert registered(engine) is (mode == "direct")
        engine.serve(f"computes {number}", PROMPT)
        assert len(engine.stored_keys()) == (1 + number) * BLOCKS
        assert engine.scheduler.reset_prefix_cache()
        engine.serve(f"loads {number}", PROMPT)
        assert engine.connector.snapshot()["loads_accepted"] == number
    engine.assert_right()


def waits_before_resets(engine):
    events = engine.connector.scheduler_side._engine._events._replace(needs_step=lambda: False)
    EmptySteps(engine.core, [events], steps_in_flight=2, steps_alone=True)
    return engine


@pytest.mark.parametrize("mode", ["staged", "direct"])
def test_an_engine_in_this_process_ends_its_saves_before_it_sleeps(make, mode, monkeypatch):
    monkeypatch.setattr(empty_steps, "RESET_WAIT_S", HANG_S)
    engine = waits_before_resets(make(transfer_mode=mode, fixed_weights=True))
    engine.add("a", PROMPT, max_tokens=1)
    engine.run(engine.requests["a"].is_finished)
    engine.core.sleep()
    engine.core.wake_up()
    engine.run_to_idle()
    assert engine.serve("b", [*PROMPT, 1]) == BLOCKS * engine.shape.block_size
    engine.assert_right()


def test_an_engine_in_this_process_does_not_sleep_while_a_save_hangs(make, monkeypatch):
    monkeypatch.setattr(empty_steps, "RESET_WAIT_S", 0.05)
    engine = waits_before_resets(make(transfer_mode="direct"))
    held = hold(engine.clients["rank0"], "exists")
    engine.add("a", PROMPT, max_tokens=1)
    engine.run(engine.requests["a"].is_finished)
    engine.run(held.reached.is_set)
    with pytest.raises(RuntimeError, match="Failed to reset KV cache"):
        engine.core.sleep()
    assert not engine.core.model_executor.is_sleeping
    held.open()
    engine.core.wake_up()
    engine.run_to_idle()
    engine.core.sleep()
    engine.core.wake_up()
    engine.add("b", PROMPT)
    engine.assert_right()


def test_vllm_from_0_33_on_hears_that_kvledger_can_sleep():
    """It asks the class."""
    assert MooncakeLedgerConnector.supports_sleep_mode(KVTransferConfig()) is True


@pytest.mark.parametrize(
    ("sleeps", "mode", "tells", "refused"),
    [
        (True, "direct", False, True),
        (True, "direct", True, False),
        (True, "staged", False, False),
        (False, "direct", False, False),
    ],
)
def test_direct_transfers_need_a_vllm_that_tells_of_a_sleep(sleeps, mode, tells, refused):
    vllm_config: Any = SimpleNamespace(model_config=SimpleNamespace(enable_sleep_mode=sleeps))
    if refused:
        with pytest.raises(ConfigError, match=r"transfer_mode = 'direct'.* without --enable-sleep-mode"):
            check_sleep_mode(vllm_config, is_direct=mode == "direct", tells=tells)
    else:
        check_sleep_mode(vllm_config, is_direct=mode == "direct", tells=tells)
