"""`secret_file` and `store_secret` through the real connector: who shares, what others can see, and how a secret is changed."""

import base64
import ctypes
import itertools
import logging
import os
import pickle
import struct
from pathlib import Path

import pytest
import torch
from prometheus_client import REGISTRY, generate_latest
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from harness.cluster import running_cluster
from kvledger.errors import ConfigError
from kvledger.mooncake.master_http import list_keys
from kvledger.observe.metrics import PREFIX
from kvledger.secret import Secret
from kvledger_conformance.engine import oracle
from kvledger_conformance.engine.compat import STATE
from tests.integration.test_events import Watched
from tests.integration.test_metrics import FrontEnd
from tests.support import clients
from tests.support.ciphers import decrypted_bytes
from tests.support.fleets import (
    ALL_HIT,
    BLOCKS,
    NO_HIT,
    PROMPTS,
    empty_memory,
    faults_of,
    fleet,
    read_object,
    serve_all,
    write_object,
)
from tests.support.formats import writing_format_1
from tests.support.live import FaultyConnector
from tests.support.secret_files import FIRST, SECOND, write_secrets
from tests.support.watched import file_of

OBJECTS = BLOCKS * len(PROMPTS)
SHAPES = {"attention": {}, "window": {"windows": (None, 6)}, "recurrent": {"windows": (None, STATE)}}


@pytest.fixture
def start(store, tmp_path, request):
    with fleet(store, tmp_path, request.node.name) as start:
        yield start


@pytest.fixture(scope="module")
def other_store(tmp_path_factory):
    """Engines reach its memory over TCP."""
    with running_cluster(tmp_path_factory.mktemp("other"), 32 << 20) as cluster, clients.shared(cluster):
        yield cluster


def objects_of(engine):
    return {key: read_object(engine, key) for key in engine.stored_keys()}


def files_in(folder):
    return {entry.key: file_of(folder, entry.key) for entry in folder.entries()}


def contents(objects):
    return {key: decrypted_bytes(Secret(FIRST), key, data) for key, data in objects.items()}


@pytest.fixture
def with_store_secret(start, tmp_path):
    """Starts an engine whose `store_secret` has these secrets."""
    numbers = itertools.count()
    return lambda *materials, **settings: start(
        store_secret=write_secrets(tmp_path / f"store{next(numbers)}", *materials), **settings
    )


class TestTheDefault:
    @pytest.mark.parametrize("over_tcp", [False, True], ids=["shared memory", "tcp"])
    @pytest.mark.parametrize(("writers", "readers"), [(1, 4), (4, 1), (2, 2)])
    def test_tensor_parallel_sizes_share_objects_of_many_pieces(
        self, start, store, other_store, monkeypatch, writers, readers, over_tcp
    ):
        monkeypatch.setattr("kvledger.cipher.PIECE_BYTES", 1000)
        shape = {"on": other_store if over_tcp else store, "heads": 4, "cell_floats": 64}
        serve_all(start(ranks=writers, **shape))
        reader = start(ranks=readers, **shape)
        assert serve_all(reader) == ALL_HIT
        assert not faults_of(reader)
        assert (reader.clients["rank0"].calls("get") > 0) == over_tcp

    def test_engines_with_different_secrets_share_the_disk_tier_and_not_the_memory(self, with_store_secret, folder):
        serve_all(with_store_secret(FIRST, disk_dir=str(folder.root)))
        assert serve_all(with_store_secret(SECOND, role="kv_consumer")) == NO_HIT
        assert serve_all(with_store_secret(SECOND, disk_dir=str(folder.root))) == ALL_HIT

    def test_a_file_gets_the_sum_that_its_object_lacked_in_memory(self, start, folder):
        serve_all(start())
        reader = start(disk_dir=str(folder.root))
        assert serve_all(reader) == ALL_HIT
        empty_memory(reader)
        for key, data in files_in(folder).items():
            Path(folder.path(key)).write_bytes(bytes([data[0] ^ 1]) + data[1:])
        assert serve_all(reader) == NO_HIT
        assert faults_of(reader)["read_file wrong checksum"] >= len(PROMPTS)

    def test_the_old_store_of_an_upgrade_gives_only_encrypted_objects(self, start, store, other_store):
        serve_all(start(on=other_store, store_secret="off"))
        serve_all(start(on=other_store), PROMPTS[:3])
        both = f"{other_store.master_address} to {store.master_address}"
        assert serve_all(start(master_server_address=both, lookup_timeout_s=20.0)) == ALL_HIT[:3] + NO_HIT[3:]

    @pytest.mark.parametrize("shape", [{}, SHAPES["window"], SHAPES["recurrent"], {"heads": 2, "ranks": 2}], ids=str)
    def test_the_prompts_that_are_used_during_a_rotation_stay(self, with_store_secret, shape):
        before = with_store_secret(FIRST, **shape | {"ranks": 1})
        during, after = with_store_secret(SECOND, FIRST, **shape), with_store_secret(SECOND, **shape)
        serve_all(before)
        front = FrontEnd(during)
        assert serve_all(during, PROMPTS[:4]) == ALL_HIT[:4]
        assert front.value("old_secret_blocks_total") > 0
        assert serve_all(after) == ALL_HIT[:4] + NO_HIT[4:]
        assert serve_all(before) == ALL_HIT, "engines that have not restarted yet keep their hits"
        assert not faults_of(during)


class TestSharing:
    def test_only_the_same_secret_shares_and_nobody_harms_the_others(self, start, folder):
        engines = [start(*secrets, ranks=2, disk_dir=str(folder.root)) for secrets in ([FIRST], [SECOND], [])]
        stored = []
        for engine in engines:
            assert serve_all(engine) == NO_HIT
            stored.append(objects_of(engine))
        engines.append(start(FIRST, ranks=2))
        for engine in engines:
            assert serve_all(engine) == ALL_HIT
            assert not faults_of(engine)
            engine.assert_right()
        assert [objects_of(engine) for engine in engines[:3]] == stored
        assert len(files_in(folder)) == 3 * 2 * OBJECTS

    @pytest.mark.parametrize("latent", [False, True], ids=["heads", "MLA"])
    def test_only_mla_shares_with_another_tensor_parallel_size(self, start, latent):
        serve_all(start(FIRST, ranks=2, heads=2, latent=latent))
        assert serve_all(start(FIRST, heads=2, latent=latent)) == (ALL_HIT if latent else NO_HIT)

    def test_no_unencrypted_format_is_read(self, start, folder):
        disk = {"disk_dir": str(folder.root)}
        with writing_format_1():
            writers = [start(**disk)]
        writers += [start(**disk), start(integrity="off", **disk)]
        for writer, prompt in zip(writers, PROMPTS, strict=False):
            serve_all(writer, [prompt])
        assert {key[:4] for key in files_in(folder)} == {"kvl0", "kvl1", "kvl2"}
        for reader in (start(FIRST, compression="zstd", **disk), start(SECOND, integrity="off", **disk)):
            assert serve_all(reader) == NO_HIT
            assert {key[:4] for key in reader.stored_keys()} == {"kvl4"}

    @pytest.mark.parametrize("over_tcp", [False, True], ids=["shared memory", "tcp"])
    def test_memory_and_folder_get_each_others_content_unchanged(self, start, store, other_store, folder, over_tcp):
        on = other_store if over_tcp else store
        writer, reader = start(FIRST, on=on, ranks=2), start(FIRST, on=on, ranks=2, disk_dir=str(folder.root))
        serve_all(writer)
        stored = contents(objects_of(writer))
        assert all(stored.values())
        assert serve_all(reader) == ALL_HIT
        assert contents(files_in(folder)) == stored
        empty_memory(reader)
        assert serve_all(reader) == ALL_HIT
        assert contents(objects_of(reader)) == stored
        reader.assert_right()

    @pytest.mark.parametrize(
        "shape", [{}, SHAPES["recurrent"], SHAPES["recurrent"] | {"cell_floats": 64, "compression": "zstd"}], ids=str
    )
    def test_the_old_store_of_an_upgrade_gives_only_encrypted_objects(self, start, store, other_store, shape):
        unencrypted, encrypted = start(on=other_store, **shape), start(FIRST, on=other_store, **shape)
        serve_all(unencrypted)
        serve_all(encrypted, PROMPTS[:3])
        both = f"{other_store.master_address} to {store.master_address}"
        upgrading = start(FIRST, master_server_address=both, lookup_timeout_s=20.0, **shape)
        assert serve_all(upgrading) == ALL_HIT[:3] + NO_HIT[3:]
        assert not faults_of(upgrading)
        assert serve_all(start(FIRST, **shape)) == ALL_HIT

    def test_kv_events_have_vllms_hashes(self, start, tmp_path):
        engine = start(FIRST, ranks=2)
        watched = Watched(engine, f"ipc://{tmp_path}/events")
        try:
            watched.serve(*(prompt[:13] for prompt in PROMPTS))
            hashes = {name for request in engine.requests.values() for name in request.block_hashes[:3]}
            assert watched.believed() == hashes == set(map(engine.hash_in, engine.stored_keys()))
        finally:
            watched.close()


class RanksDiffer(FaultyConnector):
    """As on two hosts: the ranks have another value of `secret_file` than the scheduler."""

    of_ranks: str | None = None

    def __init__(self, config, role, kv_cache_config):
        if role is KVConnectorRole.WORKER:
            transfer = config.kv_transfer_config
            transfer.kv_connector_extra_config = transfer.kv_connector_extra_config | {"secret_file": self.of_ranks}
        super().__init__(config, role, kv_cache_config)


class TestRefusals:
    @pytest.mark.parametrize(("field", "value"), [("transfer_mode", "direct"), ("share_tp", "on")])
    def test_a_setting_that_cannot_work_with_a_secret_stops_the_start(self, start, field, value):
        with pytest.raises(ConfigError, match=rf"{field}.*{value}.*secret_file.*set "):
            start(FIRST, heads=2, **{field: value})

    @pytest.mark.parametrize(
        ("of_scheduler", "of_ranks"),
        [([FIRST], [SECOND]), ([FIRST], []), ([], [FIRST]), ([SECOND, FIRST], [SECOND])],
        ids=["another", "none on the rank", "none on the scheduler", "no old secret"],
    )
    def test_a_rank_with_other_secrets_stores_nothing(
        self, start, store, tmp_path, monkeypatch, of_scheduler, of_ranks
    ):
        monkeypatch.setattr(RanksDiffer, "of_ranks", write_secrets(tmp_path / "ranks", *of_ranks) if of_ranks else None)
        before = set(list_keys(store.metrics_port))
        monkeypatch.setattr("kvledger_conformance.engine.build._shake_hands", lambda *_: None)  # made below
        # The namespace of MLA is the same with and without a secret, so only the secrets differ.
        engine = start(*of_scheduler, connector=RanksDiffer, latent=True)
        handshakes = {(0, 0): engine.ranks[0].connector.get_handshake_metadata()}
        with pytest.raises(ConfigError, match="give scheduler and ranks the same secrets"):
            engine.connector.set_xfer_handshake_metadata_pp_aware(handshakes)
        with pytest.raises(ConfigError, match=r"secrets.*make them equal"):  # MultiConnector passes no handshake on
            serve_all(engine)
        assert set(list_keys(store.metrics_port)) <= before


class TestChange:
    @pytest.mark.parametrize(
        ("shape", "source"),
        [("attention", "files"), ("window", "memory"), ("recurrent", "memory"), ("recurrent", "files")],
    )
    def test_the_prompts_that_are_used_during_a_change_stay(self, start, folder, shape, source):
        settings = SHAPES[shape] | ({"disk_dir": str(folder.root)} if source == "files" else {})

        def serve(engine, prompts=PROMPTS):
            spared = serve_all(engine, prompts)
            if source == "files":
                empty_memory(engine)
            return spared

        before, during, after = (start(*secrets, **settings) for secrets in ([FIRST], [SECOND, FIRST], [SECOND]))
        serve(before)
        assert serve(during, PROMPTS[:4]) == ALL_HIT[:4]
        assert serve(after) == ALL_HIT[:4] + NO_HIT[4:]
        assert serve(before) == ALL_HIT, "engines that have not restarted yet keep their hits"
        assert not faults_of(during)

    def test_the_metrics_show_the_secrets_and_each_block_of_the_old_secret_once(self, start):
        serve_all(start(FIRST), [prompt[:9] for prompt in PROMPTS])
        serve_all(start(FIRST), PROMPTS[:2])
        engine = start(SECOND, FIRST)
        front = FrontEnd(engine)
        for _ in range(2):
            serve_all(engine)
            assert front.value("old_secret_blocks_total") == 2 * BLOCKS + 4 * 2
        [info] = [one for family in REGISTRY.collect() for one in family.samples if one.name == PREFIX + "info"]
        assert info.labels["secret"] == Secret(SECOND).fingerprint
        assert info.labels["old_secret"] == Secret(FIRST).fingerprint
        assert sum(key.startswith(info.labels["key_prefix"] + "@") for key in engine.stored_keys()) == OBJECTS
        engine.assert_right()

    def test_one_hit_may_have_blocks_of_both_secrets_and_a_wrong_old_object_is_removed(self, start):
        before, after, during = start(FIRST), start(SECOND), start(SECOND, FIRST)
        serve_all(before)
        serve_all(after, [prompt[:9] for prompt in PROMPTS])
        last_block = before.requests["r0"].block_hashes[3]
        [key] = [key for key in before.stored_keys() if before.hash_in(key) == last_block]
        write_object(before, key, bytes(len(read_object(before, key))))
        assert serve_all(during) == [12, *ALL_HIT[1:]]
        assert faults_of(during)["get wrong checksum"] == 1
        assert key not in before.stored_keys()
        assert serve_all(after) == ALL_HIT


class TestWhatOthersSee:
    @staticmethod
    def private_things(engine):
        """Any 16 bytes of KV contain a whole cell of 8 bytes, so the search for cells finds more."""
        cells = {
            cell
            for prompt in PROMPTS
            for layer in range(len(oracle.LAYERS))
            for rank in range(len(engine.ranks))
            for cell in oracle.cells(tuple(prompt), layer, rank, engine.weights)
        }
        return {
            "KV": [struct.pack("<q", cell) for cell in cells],
            "block hash": [form for name in engine.names for form in (name[:8], name[-8:], name.hex()[:16].encode())],
            "namespace": [engine.connector.snapshot()["namespace"].encode()],
            "cache_prefix": [engine.cache_prefix.encode()],
        }

    @staticmethod
    def public_places(engine, folder):
        keys, paths = list_keys(engine.store.metrics_port), list(folder.root.rglob("*"))
        registered = [area for client in engine.clients.values() for area in client.registered.items()]
        return {
            "keys": "\n".join(keys).encode(),
            "objects": b"".join(read_object(engine, key) for key in keys),
            "file names": b"\n".join(os.fsencode(path.relative_to(folder.root)) for path in paths),
            "files": b"".join(path.read_bytes() for path in paths if path.is_file()),
            "registered memory": b"".join(ctypes.string_at(address, size) for address, size in registered),
        }

    def findings(self, engine, folder):
        """Searches after each way that bytes can take: a save, a hit in memory, a copy into files, and a hit in files."""
        found = set()

        def search():
            for place, data in self.public_places(engine, folder).items():
                for name, needles in self.private_things(engine).items():
                    if any(needle in data for needle in needles):
                        found.add(f"{name} in {place}")

        engine.clients["rank0"].remove_by_prefix("kvl", force=True)  # of other tests
        assert serve_all(engine) == NO_HIT
        search()
        folder.clear(bool)
        assert serve_all(engine) == ALL_HIT
        search()
        empty_memory(engine)
        assert serve_all(engine) == ALL_HIT
        search()
        return found

    @pytest.mark.parametrize("over_tcp", [False, True], ids=["shared memory", "tcp"])
    def test_store_folder_and_registered_memory_show_nothing(self, start, store, other_store, folder, over_tcp):
        engine = start(FIRST, on=other_store if over_tcp else store, ranks=2, disk_dir=str(folder.root))
        assert self.findings(engine, folder) == set()
        assert (engine.clients["rank0"].calls("get") > 0) == over_tcp

    @pytest.mark.parametrize("over_tcp", [False, True], ids=["shared memory", "tcp"])
    def test_by_default_only_the_disk_tier_shows_kv_or_hashes(self, start, store, other_store, folder, over_tcp):
        engine = start(on=other_store if over_tcp else store, ranks=2, disk_dir=str(folder.root))
        found = {line for line in self.findings(engine, folder) if "file" not in line}
        assert found == {"namespace in keys", "cache_prefix in keys"}

    def test_registered_memory_does_not_show_what_the_process_had_there_before(self, start, folder, monkeypatch):
        empty = torch.empty
        monkeypatch.setattr(torch, "empty", lambda *size, **options: empty(*size, **options).fill_(ord("x")))
        assert b"x" * 16 not in self.public_places(start(FIRST), folder)["registered memory"]

    def test_the_search_finds_everything_without_a_secret(self, start, folder):
        assert self.findings(start(ranks=2, disk_dir=str(folder.root), store_secret="off"), folder) >= {
            *(f"KV in {place}" for place in ("objects", "files", "registered memory")),
            *(f"{name} in {place}" for name in ("block hash", "namespace") for place in ("keys", "file names")),
            "cache_prefix in keys",
            "cache_prefix in files",
        }

    def test_the_engine_shows_fingerprints_and_never_a_secret(self, start, folder, tmp_path, caplog, capfd):
        caplog.set_level(logging.DEBUG, "kvledger")
        serve_all(start(FIRST))
        engine = start(SECOND, FIRST, disk_dir=str(folder.root), trace_dir=str(tmp_path / "trace"))
        FrontEnd(engine)
        assert serve_all(engine) == ALL_HIT
        key = engine.stored_keys()[0]
        write_object(engine, key, b"wrong")
        serve_all(engine)
        rank, side = engine.ranks[0].connector, engine.connector.scheduler_side
        things = [side.keys, side.view(), vars(rank._sides), vars(rank.rank_side), rank.rank_side.threads.save.context]
        things.append(vars(rank.rank_side.parts))
        shown = {
            "log": (caplog.text + "".join(capfd.readouterr())).encode(),
            "metrics": generate_latest(REGISTRY),
            "repr": repr([*things, engine.scheduler.vllm_config.kv_transfer_config]).encode(),
            "handshake": pickle.dumps(rank.get_handshake_metadata()),
            "snapshots": repr([engine.connector.snapshot(), rank.rank_side.snapshot()]).encode(),
        }
        engine.shutdown()
        [recording] = (tmp_path / "trace").iterdir()
        shown["recording"] = recording.read_bytes()

        for place in ("log", "metrics", "repr", "handshake"):
            assert Secret(SECOND).fingerprint.encode() in shown[place], place
        for material in (FIRST, SECOND):
            secret = Secret(material)
            for data in (material[:12], secret._for_names[:12], secret._for_objects[:12]):
                forms = [data, data.hex().encode(), base64.b64encode(data), repr(data)[2:-1].encode()]
                assert [place for place, text in shown.items() if any(form in text for form in forms)] == []
