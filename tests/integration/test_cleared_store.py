"""An engine stores again what was cleared or evicted, also where vLLM answers the prompt from its own cache."""

from kvledger.cli import stored
from kvledger.local_store.attachment import list_keys
from tests.support.live import PROMPT
from tests.support.processes import wait_until


def test_a_prompt_is_stored_again_after_the_namespace_was_cleared(store, engines):
    engine = engines()
    engine.serve("first", PROMPT)
    before = engine.stored_keys()
    assert len(before) == 5

    spaces, _ = stored.by_namespace(before)
    (space,) = spaces.values()
    assert stored.clear(engine.clients["rank0"], space, timeout_s=30.0) == len(before)
    assert not set(list_keys(store.metrics_port)) & set(before)
    engine.serve("finds the loss", PROMPT)
    lookups = engine.connector.scheduler_side._lookups.counters
    wait_until(lambda: lookups.answered == lookups.asked)  # no step waits for this answer
    engine.serve("stores again", PROMPT)

    assert engine.connector.snapshot()["hit_tokens"] == 0, "vLLM had all of it in its own cache"
    assert engine.stored_keys() == before
