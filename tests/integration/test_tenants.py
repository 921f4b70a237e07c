"""Tenants share no new KV, keep the KV of 0.8.0, and see their own figures and objects."""

import json

import pytest

from kvledger.cache.groups import Group, GroupPlan
from kvledger.cli.verify.store import Store
from kvledger.keys import KeySpace, tenant_tag
from kvledger.mooncake import tenant_check
from kvledger.mooncake.codes import Code, describe
from kvledger.observe import metrics
from kvledger.observe.store_size import say_store_size
from kvledger.observe.store_watch import space_of, watch_store
from kvledger.tiers.disk.tier import DiskTier
from tests.support.commands import kvledger
from tests.support.fleets import HIT, PROMPTS, empty_memory, fleet, keys_in, serve_all
from tests.support.releases import until
from tests.support.samples import as_the_writers_machine, extract, sample
from tests.support.secret_files import FIRST, write_secrets
from tests.support.storage import storage_of
from tests.support.stores import put_bytes
from tests.support.tenants import MIB, TenantStore, store_with_tenants

ODD = '../a@"b"'
"""Mooncake escapes the quotes in some of its metrics."""


@pytest.fixture(scope="module")
def tenants(tmp_path_factory):
    quotas = {"default": 8, ODD: 4, "a": 8, "b": 8, "team": 8, "idle": 1}
    with store_with_tenants(tmp_path_factory.mktemp("tenants"), 64, quotas) as running:
        yield running


def command(store, tenant_id, *arguments):
    config = {"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both"}
    config["kv_connector_extra_config"] = store.values(tenant_id)
    return kvledger(*arguments, "--kv-transfer-config", json.dumps(config))


def keys_of(tenant_id, namespace, count=2):
    space = KeySpace(namespace=namespace, tenant=tenant_tag(tenant_id))
    return space.object_keys(shard=0, names=[b"%d" % number for number in range(count)])


# -- KV ------------------------------------------------------------------------


def test_no_tenant_hits_what_another_has_written_into_the_local_store_or_its_disk_tier(store, folder, tmp_path):
    with fleet(store, tmp_path, "") as start:
        engines = [start(tenant_id=name, disk_dir=str(folder.root)) for name in ("default", ODD, "b")]
        for first, prompt in enumerate(PROMPTS[: len(engines)]):
            in_turn = engines[first:] + engines[:first]
            assert [serve_all(engine, [prompt]) for engine in in_turn] == [[0]] * 3
        for is_from_disk in (False, True):
            if is_from_disk:
                empty_memory(engines[0])
            assert [serve_all(engine, PROMPTS[:3]) for engine in engines] == [[HIT] * 3] * 3


def test_a_master_that_ignores_tenants_keeps_the_objects_of_all_tenants_apart(engines):
    hits = [serve_all(engines(tenant_id=name), PROMPTS[:1]) for name in ("default", "a", "b", "a")]
    assert hits == [[0], [0], [0], [HIT]]


def test_a_clean_up_of_the_disk_tier_opens_no_tenants_files(store, folder, tmp_path):
    with fleet(store, tmp_path, "") as start:
        default, named = (start(tenant_id=name, disk_dir=str(folder.root)) for name in ("default", "a"))
        serve_all(default, PROMPTS[:1])
        empty_memory(default)
        for path in folder.root.glob("*/*"):
            if path.is_file():
                path.unlink()
        assert [serve_all(engine, PROMPTS[:1]) for engine in (named, default)] == [[0], [HIT]]


OLD_PROMPT = list(range(100, 117))
"""The tenant "a" has stored it with 0.8.0, under keys without a tenant."""


@until(32)  # the release of vLLM is in the sample's keys
@pytest.mark.deep
@pytest.mark.parametrize("kind", ["plain", "compressed", "encrypted", "unchecked", "two ranks", "states"])
def test_a_tenant_hits_its_objects_and_files_of_0_8_only_on_request(tenants, tmp_path, monkeypatch, kind):
    as_the_writers_machine(monkeypatch)
    old = sample("objects-2cf16f75")
    facts = old["engines"][f"tenant, {kind}"]["settings"]
    if "secret_file" in facts:
        facts["secret_file"] = write_secrets(tmp_path / "secret", FIRST)
    with tenants.client("a") as client:
        assert all(put_bytes(client, [key], bytes.fromhex(data)) == [0] for key, data in old["objects"].items())
    with fleet(tenants, tmp_path, "") as start:
        as_before = facts
        if kind != "encrypted":  # these objects are lost to an engine that encrypts, as the changelog says
            refusal = command(tenants, "a", "secret", "adopt")
            assert (refusal.exit_code, "cannot be converted" in " ".join(refusal.output.split())) == (1, True)
            assert serve_all(start(**facts, role="kv_consumer", read_tenantless=True), [OLD_PROMPT]) == [0]
            as_before = facts | {"store_secret": "off"}
        assert serve_all(start(**as_before, role="kv_consumer"), [OLD_PROMPT]) == [0]
        from_memory = start(**as_before, role="kv_consumer", read_tenantless=True)
        assert serve_all(from_memory, [OLD_PROMPT]) == [HIT]
        empty_memory(from_memory)

    facts["disk_dir"] = str(extract("disk-2cf16f75", tmp_path / "disk"))
    with fleet(tenants, tmp_path, "") as start:
        a, b = (start(**facts | {"tenant_id": name}, role="kv_consumer") for name in "ab")
        assert [serve_all(engine, [OLD_PROMPT]) for engine in (a, b)] == [[0], [0]]
        assert serve_all(start(**facts, read_tenantless=True), [OLD_PROMPT]) == [HIT]

        # What the tenant has hit, it has stored again under its own keys.
        if "windows" not in facts:
            assert serve_all(start(**facts), [OLD_PROMPT]) == [HIT]
        assert serve_all(start(**facts | {"tenant_id": "b"}), [OLD_PROMPT]) == [0]
        for engine in (a, b):  # the other tests of this store expect empty tenants
            engine.clients["rank0"]._inner.remove_by_prefix("kvl", force=True)


@until(32)
@pytest.mark.long
def test_the_list_of_0_9_opens_nothing_and_stays_for_engines_of_that_release(store, tmp_path, monkeypatch):
    """After the files of 0.8.0, the default tenant has stored a second prompt with 0.9.0."""
    as_the_writers_machine(monkeypatch)
    disk, prompts = extract("earlier-71efb5e8", tmp_path / "disk"), [OLD_PROMPT, list(range(200, 217))]
    (listing,) = disk.glob("*/earlier")
    before = listing.read_bytes()
    with fleet(store, tmp_path, "tenant, plain") as start:
        assert serve_all(start(tenant_id="c", disk_dir=str(disk)), prompts) == [0, 0]
        assert serve_all(start(disk_dir=str(disk)), prompts) == [HIT, HIT]
    assert listing.read_bytes() == before


# -- figures -------------------------------------------------------------------


def watched(store, tenant_id):
    watch = watch_store(storage_of(store.values(tenant_id)), None)
    watch.close()
    return watch


@pytest.mark.parametrize(("tenant_id", "quota"), [(ODD, 4 * MIB), ("default", 8 * MIB)])
def test_the_figures_are_those_of_the_tenants_quota(tenants, tenant_id, quota):
    storage = storage_of(tenants.values(tenant_id))
    with tenants.client(tenant_id) as client:
        for number in range(1000):
            put_bytes(client, [f"filler {number}"], bytes(MIB // 2))
            if (space := space_of(storage, None)).evicted:
                break
        room = Store(storage, guarded=True).room()
        client.remove_by_prefix("filler", force=True)
    assert (space.capacity, space.is_quota) == ({"memory": quota}, True)
    assert quota / 2 < space.used["memory"] <= quota
    assert space.evicted > 0
    assert room < quota / 2
    idle = space_of(storage_of(tenants.values("idle")), None)
    assert (idle.used, idle.evicted, idle.written) == ({"memory": 0}, 0, 0)


def test_each_tenant_has_its_own_label_and_an_unknown_tenant_has_no_figures(tenants):
    capacities = {}
    for name in ("default", "idle", "unknown"):
        watch = watched(tenants, name)
        watch.poll(0)
        capacities[watch._store] = watch.readings.get(metrics.STORE_CAPACITY.series(watch._store, "memory"))
    assert list(capacities.values()) == [8 * MIB, MIB, None]


def test_the_doctor_names_the_quota_and_a_master_that_ignores_the_tenant(tenants, store):
    assert "of its quota of 1" in tenant_check.describe(storage_of(tenants.values("idle")))
    plain = TenantStore(store.master_address, store.metrics_port)
    assert "ignores tenant_id" in tenant_check.describe(storage_of(plain.values("idle")))
    assert tenant_check.describe(storage_of(plain.values(None))) == ""


def test_the_start_names_the_quota_and_a_master_that_ignores_the_tenant(tenants, store, engines, caplog):
    plan = GroupPlan(
        groups=(Group(index=0, block_size=16, layer_names=("a",)),),
        hash_block_size=16,
        num_blocks=64,
        num_ranks=1,
        max_blocks_per_request=8,
        shard_bytes=MIB,
    )
    size = say_store_size(storage_of(tenants.values("team")), plan, None)
    assert size.memory_bytes == 8 * MIB
    assert "in the tenant's quota of 8 MiB" in size.text
    assert "raise the quota" in caplog.text
    engines(tenant_id="team", master_http=f"127.0.0.1:{store.metrics_port}")
    assert "the master ignores tenant_id" in caplog.text


def test_a_refused_put_claims_no_full_store(tenants):
    with tenants.client("idle") as client:
        (code,) = put_bytes(client, ["large"], bytes(2 * MIB))
    assert "raise the quota" in describe(code)
    assert "is full" not in describe(Code.NO_AVAILABLE_HANDLE)
    assert "small pieces" in describe(Code.NO_AVAILABLE_HANDLE)


# -- commands ------------------------------------------------------------------


def test_keys_fails_until_clear_has_removed_the_objects_that_it_cannot_list(tenants):
    keys = keys_of("team", "ns") + keys_of("default", "ns")  # the second form is that of 0.8.0
    with tenants.client("team") as team, tenants.client("default") as default:
        assert put_bytes(team, keys, b"kv") + put_bytes(default, keys[2:], b"kv") == [0] * 6
        for tenant_id, code in (("team", 1), (None, 1), ("default", 0), ("unknown", 1), ("idle", 0)):
            result = command(tenants, tenant_id, "keys")
            assert (result.exit_code, "'team'" in result.output or tenant_id == "unknown") == (code, True), tenant_id
        assert team.exists(keys[:1]) == [1]  # a lease
        result = command(tenants, "team", "clear", "ns", "--yes", "--timeout-s=0")
        assert (result.exit_code, "3 objects removed" in result.output) == (1, True)
        assert command(tenants, "default", "clear", f"ns{tenant_tag('team')}", "--yes", "--force").exit_code == 2
        assert command(tenants, "team", "clear", "ns", "--yes", "--force").exit_code == 0
        assert command(tenants, "team", "keys").exit_code == 0
        assert (team.exists(keys), default.exists(keys[2:])) == ([0] * 4, [1] * 2)


def test_keys_and_clear_of_a_tenant_leave_the_other_tenants_of_a_local_store_alone(start_store, tmp_path):
    folder = DiskTier(tmp_path / "disk")
    with fleet(start_store(disk_dir=str(folder.root)), tmp_path, "") as start:
        engines = {name: start(tenant_id=name) for name in ("default", "a", "b")}
        for engine in engines.values():
            serve_all(engine, PROMPTS[:1])
        namespace, before = engines["a"].connector.snapshot()["namespace"], keys_in(folder)

        def listed(tenant_id):
            rows = json.loads(kvledger("keys", "--json", KVLEDGER_TENANT_ID=tenant_id).stdout)["namespaces"]
            return {row["namespace"]: (row["whole"], row["files"]) for row in rows}

        assert listed("a") == {namespace: (4, 4)}
        assert listed("default") == {namespace + tenant_tag(name): (4, 4) for name in engines}
        assert kvledger("clear", namespace, "--yes", KVLEDGER_TENANT_ID="a").exit_code == 0
        assert listed("a") == {}
        assert before - keys_in(folder) == {key for key in before if tenant_tag("a") in key}
        assert [serve_all(engine, PROMPTS[:1]) for engine in engines.values()] == [[HIT], [0], [HIT]]

        upgrading = {"KVLEDGER_TENANT_ID": "a", "KVLEDGER_READ_TENANTLESS": "true"}
        assert kvledger("clear", namespace, "--yes", "--force", **upgrading).exit_code == 0
        assert listed("default") == {namespace + tenant_tag("b"): (4, 4)}


def test_keys_fails_while_engines_also_load_from_an_old_store(tenants, store):
    both = f"{tenants.master_address} to {store.master_address}"
    result = kvledger("keys", "--master-http", f"127.0.0.1:{store.metrics_port}", MOONCAKE_MASTER=both)
    assert (result.exit_code, "old store" in result.stderr) == (1, True)
