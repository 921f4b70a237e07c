"""Engines hit the objects and the files that earlier releases have stored. `samples/README.md` describes the samples."""

from collections import Counter
from pathlib import Path

import pytest
import torch
from vllm.lora.request import LoRARequest
from vllm.sampling_params import SamplingParams
from vllm.v1.request import Request

from harness.store_secret import store_secret
from kvledger.keys import KeySpace, parse_key
from kvledger.mooncake.conversion import CONVERTED, Conversion, plain_keys
from kvledger.mooncake.encrypted import encrypted
from kvledger.mooncake.master_http import list_keys
from kvledger.secret import Secret
from kvledger.settings.loading import load_settings
from kvledger.settings.secret_file import read_materials
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.disk.usage import OWN_BYTES, cost
from kvledger.worker.memory.intact import IntactCheck
from kvledger_conformance.engine.compat import STATE
from tests.support import workers
from tests.support.calls import with_calls
from tests.support.formats import writing_format_1
from tests.support.limits import HANG_S
from tests.support.live import live_engine
from tests.support.releases import until
from tests.support.samples import SAMPLES, as_the_writers_machine, extract, sample
from tests.support.secret_files import FIRST, write_secrets
from tests.support.stores import client_of, put_bytes
from tests.support.watched import file_of
from tests.unit.identity.engines import make_adapter

pytestmark = [pytest.mark.long, pytest.mark.covers("impl/kvledger/keys.py", "impl/kvledger/identity/")]

on_the_writers_vllm = until(32)
FORMAT_1, TENANTLESS = "b7d0c5a", "2cf16f75"
PROMPT = list(range(100, 117))
HAD_WRONG_KV = {("a9fd6cd", "hybrid"), ("a9fd6cd", "more heads")}
"""That release took ranks with different KV for copies of each other, so these objects must miss."""
OTHER_READERS = [
    (FORMAT_1, "two ranks", {"ranks": 1}),
    (FORMAT_1, "four heads, direct", {"ranks": 2}),
    (FORMAT_1, "four heads, direct", {"transfer_mode": "auto", "protocol": "rdma"}),  # with rdma, auto meant direct
    ("3b29f12", "two ranks", {"ranks": 1}),
    ("d0d1ca46", "two ranks", {"ranks": 1}),
    ("3b29f12", "four heads", {"compression": "zstd"}),
]
"""The commit, the name of its engine, and what differs in today's engine."""
IN_CI = {
    (FORMAT_1, "CRC"),
    ("3b29f12", "plain"),
    ("1a1d6a3", "unchecked"),
    ("1a1d6a3", "compressed, smaller"),
    ("e2db1c6", "encrypted and compressed, smaller"),
    ("71efb5e8", "tenant, plain"),
    ("d0d1ca46", "default"),
}


def commits_with(kind):
    return sorted(file.name.split(".")[0].removeprefix(f"{kind}-") for file in SAMPLES.glob(f"{kind}-*"))


def cases(kind, others=()):
    same = [(commit, name, {}) for commit in commits_with(kind) for name in sample(f"objects-{commit}")["engines"]]
    return [
        pytest.param(
            commit,
            name,
            changes,
            id="-".join([commit, name, *changes]),
            marks=[pytest.mark.short] if (commit, name) in IN_CI else [],
        )
        for commit, name, changes in (*same, *others)
    ]


@pytest.fixture(autouse=True)
def _as_the_writer(monkeypatch, tmp_path):
    """The samples name the secret and the adapter by relative paths, because vLLM hashes an adapter's path."""
    as_the_writers_machine(monkeypatch)
    monkeypatch.chdir(tmp_path)
    write_secrets(tmp_path / "secret", FIRST)


@pytest.fixture(scope="module")
def client(store):
    client = client_of(store.master_address)
    yield client
    client.close(5.0)


@pytest.fixture
def fill(client, store):
    """Begins with an empty store, and returns a function that puts a sample's objects there.

    The function then converts the plain objects as an operator does, unless the engines shall stay `plain`.
    """
    assert client.remove_by_prefix("kvl", force=True) >= 0

    def fill(name, leave_out=(), *, plain=False):
        for key, data in sample(name)["objects"].items():
            if parse_key(key).group not in leave_out:
                assert put_bytes(client, [key], bytes.fromhex(data)) == [0]
        if not plain:
            adopt(store)

    return fill


def adopt(store):
    settings = load_settings({"store_secret": store_secret()}, {})
    keys = KeySpace(namespace="none", store_secrets=tuple(map(Secret, read_materials(store_secret()))))
    client = client_of(store.master_address)
    conversion = Conversion(client, encrypted(client, keys, settings), client.sizes, IntactCheck())
    try:
        list(conversion.run(plain_keys(list_keys(store.metrics_port))))
    finally:
        client.close(5.0)
    assert set(conversion.counts.elements()) <= {CONVERTED}


def hit_of(store, commit, name, **changes):
    """How many tokens today's engine loads for the prompt of a sample. The answer shows whether their KV is right."""
    written = sample(f"objects-{commit}")["engines"][name]
    settings = written["settings"] | changes
    if commit == TENANTLESS and "tenant_id" in settings:
        settings["read_tenantless"] = True
    for field in {"secret_file", "store_secret"} & settings.keys():
        settings[field] = str(Path(settings[field]).resolve()) if settings[field] != "off" else "off"
    prompt = list(range(100, 130)) if "hit" in written else PROMPT
    with live_engine(store, **settings) as engine:
        hit = engine.serve_with("a", prompt, adapter=make_adapter(Path("adapter")) if "adapter" in written else None)
        engine.await_files()
        engine.assert_outputs()
        snapshot = engine.connector.snapshot()
        assert (snapshot["load_jobs"]["done"], snapshot["loads_accepted"]) == (bool(hit), bool(hit))
    return hit


def promised_hit(commit, name):
    """Where the end of a hit depends on the release, the sample has the hit of its own release."""
    return 0 if (commit, name) in HAD_WRONG_KV else sample(f"objects-{commit}")["engines"][name].get("hit", 16)


@on_the_writers_vllm
@pytest.mark.parametrize(("commit", "name", "changes"), cases("objects", OTHER_READERS))
def test_an_object_is_hit(store, fill, commit, name, changes):
    written = sample(f"objects-{commit}")["engines"][name]["settings"]
    fill(f"objects-{commit}", plain=(written | changes).get("transfer_mode") == "direct")
    if commit == FORMAT_1:  # it has no checksum, so an engine reads it only on request, and then stores it again
        assert hit_of(store, commit, name, **changes, role="kv_consumer") == 0
        assert hit_of(store, commit, name, **changes, read_format_1=True) == 16
        changes = changes | {"role": "kv_consumer"}
    assert hit_of(store, commit, name, **changes) == promised_hit(commit, name)


@on_the_writers_vllm
@pytest.mark.parametrize("commit", ["3b29f12", "71efb5e8"])
def test_an_object_that_nobody_has_converted_is_hit_only_without_a_secret(store, fill, commit):
    fill(f"objects-{commit}", plain=True)
    assert hit_of(store, commit, "plain", role="kv_consumer") == 0
    assert hit_of(store, commit, "plain", store_secret="off") == 16


@on_the_writers_vllm
@pytest.mark.usefixtures("fill")
@pytest.mark.parametrize(("commit", "name", "changes"), cases("disk"))
def test_a_file_is_hit(store, tmp_path, commit, name, changes):
    disk = extract(f"disk-{commit}", tmp_path / "disk")
    assert hit_of(store, commit, name, **changes, disk_dir=str(disk)) == promised_hit(commit, name)


def formats_in(engine):
    return Counter(engine.key_of(name)[:4] for name in engine.stored_keys())


def test_one_hit_may_have_blocks_of_both_formats(engines):
    with writing_format_1():
        old = engines()
    new, reader = engines(), engines(read_format_1=True)
    for engine, tokens in ((new, 9), (old, 17), (reader, 17)):
        engine.add("a", PROMPT[:tokens])
        engine.assert_right()
    assert (reader.connector.snapshot()["hit_tokens"], reader.connector.snapshot()["load_jobs"]["done"]) == (16, 1)
    assert formats_in(reader) == {"kvl1": 4, "kvl2": 4}


# -- other kinds of keys -------------------------------------------------------

CONTINUED, FORK = 1000, 1001
"""The groups of two kinds of notes."""


@on_the_writers_vllm
@pytest.mark.parametrize("place", ["memory", "disk", "nowhere"])
def test_a_note_shows_that_a_conversation_forks(store, fill, tmp_path, place):
    """The sample's conversation has continued after its second block. Today's request continues there in another way."""
    settings = {"windows": (None, STATE), "num_blocks": 100, "max_model_len": 128}
    settings["master_http"] = f"127.0.0.1:{store.metrics_port}"  # the memory gets notes only with this
    if place == "disk":
        settings["disk_dir"] = str(extract("notes-707c5a6", tmp_path / "disk"))
    else:
        fill("notes-707c5a6", leave_out=[CONTINUED] if place == "nowhere" else [])
    with live_engine(store, cache_prefix="notes", **settings) as engine:
        assert engine.serve("edit", [*range(100, 109), *range(900, 925)], 1) == 8
        engine.await_files()
        assert engine.connector.scheduler_side._upkeep.superseder.wait_idle(HANG_S)
        engine.assert_outputs()
    assert any(parse_key(key).group == FORK for key in list_keys(store.metrics_port)) == (place != "nowhere")


@on_the_writers_vllm
def test_the_objects_of_a_weight_version_are_hit(store, fill, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    fill("epochs-44b12d83")
    with live_engine(store, cache_prefix="version", depth=2, training_run="run-1") as engine:
        core = with_calls(engine).core
        core.pause_scheduler()
        core.collective_rpc("finish_weight_update")
        engine.weights = 1
        core.set_weight_version("7")
        core.resume_scheduler()
        assert engine.serve("a", PROMPT) == 16
        engine.assert_outputs()


class Trained(workers.Worker):
    def update_weights(self):
        self.model.layers[0].weight.neg_()


def counted(seed, *shape):
    """In place of random weights, which depend on the CPU."""
    return torch.arange(seed, seed + torch.Size(shape).numel(), dtype=torch.float32).reshape(shape)


@on_the_writers_vllm
@pytest.mark.parametrize("name", ["content", "written adapter"])
def test_the_objects_of_weights_that_are_known_by_their_digest_are_hit(store, fill, monkeypatch, name):
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    monkeypatch.setattr(workers, "drawn", counted)
    fill("epochs-1175ceb7")
    with live_engine(store, cache_prefix=name, depth=2) as engine:
        core, adapter = with_calls(engine, [Trained(0), Trained(1)]).core, None
        if name == "content":
            core.collective_rpc("update_weights")
            engine.weights = 1
        else:
            core.collective_rpc("put_adapter", args=(123, 1))
            adapter = LoRARequest("trained", 123, "no such path")
        params = SamplingParams(temperature=0, max_tokens=2, ignore_eos=True)
        engine.submit(Request("a", PROMPT, params, None, lora_request=adapter, block_hasher=engine.hasher))
        assert engine.run_to_idle() == 16
        engine.assert_outputs()


# -- the file `usage` ----------------------------------------------------------

FILE_BYTES = 60_000
FULL_DISKS = {
    "e2db1c6": (4166144, 4 << 20, 0, 0),
    "707c5a6": (4166144, 4 << 20, 3701760, 0),
    "44b12d83": (4166144, 4 << 20, 3701760, 1.129),
}
"""The figures that each release gave for its sample, and 0 for those that it lacked."""


@pytest.mark.short
@pytest.mark.parametrize("commit", FULL_DISKS)
def test_a_full_disk_tier_keeps_its_files_its_figures_and_its_order(tmp_path, commit):
    """Files 10 to 59 are left of 60. From 0.5.0 on, the last one is a superseded state."""
    (disk := DiskTier(extract(f"full-{commit}", tmp_path / "disk"))).open()
    key = "kvl2@ns@r0@g0@{:04x}".format
    assert disk.figures()[:4] == FULL_DISKS[commit]
    assert all(file_of(disk, key(number)) == bytes([number]) * FILE_BYTES for number in range(10, 59))

    for number in range(60, 70):
        disk.write(key(number), memoryview(bytes(FILE_BYTES)), FILE_BYTES)
    assert [disk.has(key(number)) for number in (10, 58, 59)] == [False, True, commit == "e2db1c6"]
    assert disk.figures().used_bytes == OWN_BYTES + sum(cost(entry.size) for entry in disk.entries()) <= 4 << 20
