"""What one request asks of the store, behind vLLM's real scheduler, on a real store."""

import pytest

from kvledger.local_store.attachment import running_local_store
from kvledger.mooncake.client import StoreClient
from tests.support.live import PROMPT, LiveEngine, live_engine
from tests.support.processes import wait_until
from tests.support.stores import put_bytes

BLOCKS = 5


@pytest.mark.parametrize(
    ("options", "stored"),
    [
        ({}, BLOCKS),
        ({"store": False}, 0),
        ({"max_store_tokens": 11}, 2),
        ({"max_store_tokens": 1000, "keep": True}, BLOCKS),
        ({"store": "never"}, 0),
    ],
)
def test_no_more_is_stored_than_the_request_allows(engines, options, stored):
    engine: LiveEngine = engines()
    engine.serve_with("a", PROMPT, options=options)
    assert len(engine.stored_keys()) == stored
    engine.serve("b", PROMPT)
    assert len(engine.stored_keys()) == BLOCKS, "another request stores the rest"
    engine.assert_right()


@pytest.mark.parametrize(("options", "loads"), [({}, 1), ({"load": False}, 0)])
def test_a_hit_is_used_unless_the_request_says_otherwise(engines, options, loads):
    """Without, the store is not even asked."""
    engines().serve("a", PROMPT)
    warm = engines()
    warm.serve_with("a", PROMPT, options=options)
    snapshot = warm.connector.snapshot()
    assert (snapshot["loads_accepted"], snapshot["lookups"]["asked"]) == (loads, loads)
    warm.assert_right()


def test_what_is_kept_outlasts_what_is_not(tmp_path):
    with running_local_store(tmp_path / "store", 32 << 20) as small, live_engine(small) as engine:
        engine.serve_with("kept", PROMPT, options={"keep": True})
        kept = engine.stored_keys()
        engine.serve("usual", [300, *PROMPT])
        assert len(engine.stored_keys()) == 2 * BLOCKS
        overfill(engine.clients["rank0"])
        assert engine.stored_keys() == kept


def overfill(client: StoreClient) -> None:
    """Put 96 MiB into the store, which evicts to take them."""
    for i in range(96):  # the master evicts in a thread of its own, and tells nobody
        wait_until(lambda key=f"other{i}": put_bytes(client, [key], bytes(1 << 20)) == [0])
