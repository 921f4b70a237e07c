"""Several memory owners: a conversation lies on one of them, so a lost owner costs only its share of the hits."""

import contextlib
import ctypes
from collections import Counter
from types import SimpleNamespace

import pytest

from kvledger.local_store.master import end_master, start_master
from kvledger.local_store.owners import Owners
from kvledger.mooncake.placement import Segment, order_of_owners, read_segments
from tests.support.live import live_engine
from tests.support.storage import client_at

SYSTEM = list(range(100, 104))
CONVERSATIONS = 32


@pytest.fixture
def cluster():
    master, rpc_port, metrics_port = start_master()
    address = f"127.0.0.1:{rpc_port}"
    owners = Owners(client_at(address))
    try:
        owners.add(64 << 20, 4)
        yield SimpleNamespace(master_address=address, metrics_port=metrics_port, owners=owners.members)
    finally:
        owners.close()
        end_master(master)


def engine_on(cluster, **settings):
    return live_engine(cluster, master_http=f"127.0.0.1:{cluster.metrics_port}", **settings)


def owners_of(engine):
    return Counter(place.endpoint for place in engine.clients["rank0"].locate(engine.stored_keys()))


@pytest.mark.parametrize("mode", ["staged", "direct"])
def test_a_lost_owner_costs_only_its_share(cluster, mode):
    prompts = [[*SYSTEM] for _ in range(CONVERSATIONS)]
    with contextlib.ExitStack() as stack:
        fleet = [stack.enter_context(engine_on(cluster, transfer_mode=mode)) for _ in range(2)]
        for turn in range(2):
            for number, prompt in enumerate(prompts):
                prompt.extend([1000 * turn + number] * 24)
                fleet[(number + turn) % 2].serve(f"{number} {turn}", [*prompt, 1], max_tokens=1)
        engine, held = fleet[0], owners_of(fleet[0])
        assert max(held.values()) < 0.7 * held.total(), "the system prompt does not draw everything to one owner"
        endpoint = min(held, key=lambda one: abs(held[one] - held.total() / 4))
        (name,) = (one.name for one in read_segments(f"127.0.0.1:{cluster.metrics_port}") if one.endpoint == endpoint)
        next(owner.client for owner in cluster.owners if owner.client.address == name).close(5.0)

        assert engine.scheduler.kv_cache_manager.reset_prefix_cache()
        engine.serve("the system prompt is computed again if it was lost", [*SYSTEM, 1], max_tokens=1)
        hits = [engine.serve(f"again {n}", [*prompt, 1], max_tokens=1) for n, prompt in enumerate(prompts)]
        assert set(hits) == {0, 48}, "a conversation is whole or gone"
        assert sum(hits) / (48 * CONVERSATIONS) == pytest.approx(1 - held[endpoint] / held.total(), abs=0.02)
        engine.assert_outputs()


def test_a_full_owner_costs_no_put(cluster):
    client, data = cluster.owners[0].client, bytearray(3 << 20)
    address = ctypes.addressof(ctypes.c_char.from_buffer(data))
    keys = [f"key{number}" for number in range(8)]
    assert client.put_near([client.address], keys, [[address]] * 8, [[len(data)]] * 8, keep=False) == [0] * 8
    assert max(Counter(place.endpoint for place in client.locate(keys)).values()) == 5


FLEET = [Segment(f"host{h}:{p}", f"host{h}:1{p}", 2 if h == 0 else 1) for h in range(3) for p in range(2)]
HOMES = [number.to_bytes(4, "big") for number in range(2000)]


def test_all_shards_of_a_conversation_prefer_one_host_and_different_owners():
    for home in HOMES[:50]:
        first, second = (order_of_owners(FLEET, home, "", shard) for shard in (0, 1))
        assert first[:2] == second[1::-1]
        assert len({name.partition(":")[0] for name in first[:2]}) == 1
        assert order_of_owners(FLEET, home, "host2:11", 0)[:2] == ("host2:1", "host2:0")


def test_owners_get_conversations_by_their_size_and_a_lost_owner_moves_only_its_own():
    before = [order_of_owners(FLEET, home, "", 0)[0] for home in HOMES]
    after = [order_of_owners(FLEET[1:], home, "", 0)[0] for home in HOMES]
    assert [before.count(one.name) / len(HOMES) for one in FLEET] == pytest.approx(
        [one.size / 8 for one in FLEET], abs=0.03
    )
    assert {old for old, new in zip(before, after, strict=True) if old != new} == {FLEET[0].name}
