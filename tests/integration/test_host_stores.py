"""A cluster with `kvledger store` on each host. A host is a loopback address and an `embedded_dir` here."""

import contextlib
import json
from collections import Counter
from types import SimpleNamespace

import pytest

from harness.cluster import running_master
from kvledger.worker.memory.staging import Motion
from tests.support.commands import kvledger
from tests.support.limits import HANG_S
from tests.support.live import live_engine
from tests.support.processes import frozen, wait_until
from tests.support.stores import store_service

SYSTEM = list(range(100, 104))


@pytest.fixture
def cluster(tmp_path):
    with contextlib.ExitStack() as stack:
        master = stack.enter_context(running_master(tmp_path))

        def on(host):
            # A socket's own name may have only 108 bytes.
            folder = {"embedded_dir": str(tmp_path / ("long" * 30) / f"host{host}")} if host else {}
            return {"master_server_address": master.master_address, **folder}

        def store(host, **settings):
            own = {"global_segment_size": "16MiB", "local_hostname": f"127.0.0.{host + 1}"}
            return stack.enter_context(store_service(tmp_path / f"{host}.log", **on(host) | own | settings))

        def engine(host, **settings):
            http = {"master_http": f"127.0.0.1:{master.metrics_port}"}
            return stack.enter_context(live_engine(master, **on(host) | http | settings))

        yield SimpleNamespace(master=master, on=on, store=store, engine=engine)


def hosts_of(engine):
    places = engine.clients["rank0"].locate(engine.stored_keys())
    return Counter(int(place.endpoint.partition(":")[0].rpartition(".")[2]) - 1 for place in places)


def hit(engine, name, prompt):
    assert engine.scheduler.kv_cache_manager.reset_prefix_cache()
    return engine.serve(name, prompt, max_tokens=1)


def conversation(number):
    return [*SYSTEM, *[1000 + number] * 44, 1]


def test_conversations_stay_on_their_host_and_a_lost_host_costs_only_its_share(cluster):
    stores = [cluster.store(host) for host in range(4)]
    engines = [cluster.engine(host) for host in range(4)]
    for number in range(48):
        engines[number % 4].serve(f"new {number}", conversation(number), max_tokens=1)
    held = hosts_of(engines[0])
    assert min(held[host] for host in range(4)) >= 11 * 11, (
        "an engine's first conversation may follow the system prompt"
    )
    assert hit(engines[1], "from another host", conversation(22)) == 48

    stores[0].terminate()
    assert stores[0].wait(HANG_S) == 0
    hit(engines[1], "the system prompt is computed again", [*SYSTEM, 1])
    hits = [hit(engines[1], f"again {number}", conversation(number)) for number in range(48)]
    assert hits.count(48) / len(hits) >= 0.65
    engines[1].assert_outputs()


@pytest.mark.parametrize(("host", "settings"), [(0, {}), (1, {"master_http": "off"})], ids=["defaults", "volume"])
def test_a_rank_shares_memory_with_the_store_of_its_host_also_after_a_restart(cluster, host, settings):
    cluster.store(2)
    first = cluster.store(host)
    engine = cluster.engine(host, **settings)
    shared = engine.ranks[0].connector.rank_side.parts.shared
    engine.serve("new", conversation(0), max_tokens=1)
    assert set(hosts_of(engine)) == {host}
    with frozen(first.pid):  # only the store's process could send the bytes
        assert hit(engine, "again", conversation(0)) == 48
    engine.assert_outputs()
    first.kill()
    wait_until(lambda: not shared.owners())
    cluster.store(host)
    wait_until(shared.owners)


def test_one_engine_uses_the_memory_of_all_hosts(cluster):
    cluster.store(1)
    cluster.store(2, global_segment_size="64MiB")
    engine = cluster.engine(1)
    rank, size = engine.ranks[0].connector.rank_side.threads.save, 64 << 10
    keys, pointer = (
        engine.key_space.object_keys(shard=0, names=[n.to_bytes(2) for n in range(600)]),
        rank.staging.take(1, 5).pointer(0),
    )
    owners = rank.context.store.calls.placement.owners(b"home", "")
    assert owners[0].startswith("127.0.0.2:")
    assert (
        rank.context.store.calls.put(keys, [pointer] * 600, [[size]] * 600, [Motion()] * 600, keep=False, owners=owners)
        == [0] * 600
    )
    assert len({place.endpoint for place in engine.clients["rank0"].locate(engine.names_of(keys))}) == 2
    homes = (bytes([number]) for number in range(256))
    wait_until(
        lambda: rank.context.store.calls.placement.owners(next(homes), "")[0].startswith("127.0.0.3:"), pause_s=0.2
    )


def test_show_describes_the_store_of_this_host_and_a_second_store_says_that_it_shares_nothing(cluster, tmp_path):
    cluster.store(1, global_segment_size="32MiB", mode="standalone-store")  # with the variables of its engines
    cluster.store(1)
    assert "another store has its socket" in (tmp_path / "1.log").read_text()
    config = json.dumps({"kv_connector_extra_config": cluster.on(1)})
    shown = kvledger("store", "show", "--kv-transfer-config", config).stdout
    assert "memory   32 MiB\n" in shown


@pytest.mark.parametrize("kind", ["a file", "a folder that a group writes to"])
def test_an_embedded_dir_that_is_not_private_costs_only_the_shared_memory(cluster, tmp_path, kind):
    folder = tmp_path / "logs"
    if kind == "a file":
        folder.touch()
    else:
        folder.mkdir()
        folder.chmod(0o775)
    owner = cluster.store(1, embedded_dir=str(folder))
    said = (tmp_path / "1.log").read_text()
    assert owner.poll() is None, said
    assert "over the network" in said
    assert str(folder) in said
    assert not list(tmp_path.rglob("*.sock")), "another user could replace a socket in this folder"
    writer, reader = (cluster.engine(1, embedded_dir=str(folder)) for _ in range(2))
    assert hit(writer, "first", conversation(1)) == 0
    assert hit(reader, "again", conversation(1)) > 0
