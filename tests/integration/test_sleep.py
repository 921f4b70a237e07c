"""An engine that sleeps and wakes: its KV memory is another one then, at the same addresses.

vLLM's own `EngineCore.sleep` and `wake_up` pause and reset; the executor here does to memory and connectors what a worker of
vLLM 0.33 does on a GPU (contract G17, R-07).
"""

from types import SimpleNamespace
from typing import Any

import pytest
from vllm.config import KVTransferConfig

from kvledger.assembly import check_sleep_mode
from kvledger.config import load_settings
from kvledger.connector import MooncakeLedgerConnector
from kvledger.errors import ConfigError, StoreError
from tests.support.live import PROMPT, LiveEngine
from tests.support.ranks import hold

BLOCKS = 5


class Executor:
    """The ranks, as `EngineCore` puts them to sleep; whatever else it asks goes to those that step."""

    def __init__(self, engine: LiveEngine) -> None:
        self._engine = engine
        self._steps = engine.core.model_executor
        self.is_sleeping = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._steps, name)

    def collective_rpc(self, method: str) -> None:
        assert method == "synchronize_device"
        self._engine.catch_up()

    def reset_mm_cache(self) -> None:
        """There is none."""

    reset_encoder_cache = reset_mm_cache

    def sleep(self, _level: int) -> None:
        for rank in self._engine.ranks:
            for _ in range(2):  # vLLM may say it twice
                rank.connector.unregister_kv_caches()
            rank.spoil(range(self._engine.shape.num_blocks))
        self.is_sleeping = True

    def wake_up(self, _tags: list[str] | None) -> None:
        for rank in self._engine.ranks:
            for _ in range(2):
                rank.connector.restore_kv_caches()
        self.is_sleeping = False


@pytest.fixture
def make(engines):
    """Makes engines that can sleep."""

    def made(**settings: Any) -> LiveEngine:
        engine: LiveEngine = engines(depth=2, **settings)
        engine.core.model_executor = Executor(engine)
        engine.core.mm_receiver_cache = None
        return engine

    return made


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


def test_an_engine_in_this_process_does_not_sleep_while_it_stores(make):
    """An engine process steps until nothing is in flight; this one is called too early, and says so."""
    engine = make(transfer_mode="direct")
    held = hold(engine.clients["rank0"], "exists")
    engine.add("a", PROMPT, max_tokens=1)
    engine.run(engine.requests["a"].is_finished)
    assert held.reached.wait(30)
    engine.step()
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
    settings = load_settings({"transfer_mode": mode}, {})
    if refused:
        with pytest.raises(ConfigError, match=r"transfer_mode = 'direct'.* without --enable-sleep-mode"):
            check_sleep_mode(settings, vllm_config, tells=tells)
    else:
        check_sleep_mode(settings, vllm_config, tells=tells)
