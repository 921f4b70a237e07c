"""What `kvledger keys` tells of customers and of models."""

import json
import os
import threading
import time

import pytest
from vllm import SamplingParams
from vllm.v1.request import Request

from kvledger import model_names
from kvledger.cli import object_sizes
from kvledger.labels import Label, customer_of
from kvledger.tiers.disk.layout import PREFIXES, TOP
from kvledger.tiers.disk.tier import DiskTier
from tests.support.commands import kvledger
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.secret_files import FIRST, SECOND, write_secrets
from tests.support.stores import client_of, put_bytes

ODD = "[bold]:b: @_c.*\n\x1b[2J ü\udc80"
BLOCKS = {"alice": 5, ODD: 3, None: 2}


@pytest.fixture
def local(start_store):
    return start_store("service", global_segment_size="32MiB")


@pytest.fixture
def serve(local, tmp_path):
    """Starts an engine, stores so many blocks for each salt, and stops the engine. Returns its model's name."""

    def run(blocks, **settings):
        with live_engine(local, around=on_embedded(tmp_path / "store"), **settings) as engine:
            for number, (salt, count) in enumerate(blocks.items()):
                params = SamplingParams(temperature=0, max_tokens=1, ignore_eos=True)
                request = Request(
                    str(number), PROMPT[: 4 * count], params, None, cache_salt=salt, block_hasher=engine.hasher
                )
                engine.submit(request)
                engine.run_to_idle()
            engine.await_files()
            await_names()
            return engine.connector._sides._vllm_config.model_config.served_model_name

    return run


def await_names():
    for thread in threading.enumerate():
        if thread.name == model_names.THREAD:
            thread.join(HANG_S)


def report(*options, code=0, **variables):
    result = kvledger("keys", "--json", *options, **variables)
    assert result.exit_code == code, result.output
    return json.loads(result.stdout)


def objects(rows):
    return [(row["cache_salt"], row["objects"]) for row in rows]


def secret(tmp_path, *materials):
    write_secrets(tmp_path / "secret", *materials)
    return str(tmp_path / "secret")


def key(salt, number, *, namespace="ns", group=0):
    return f"kvl2@{namespace}{Label(customer_of(salt)).field}@r0@g{group}@{number:064x}"


@pytest.mark.parametrize("has_disk", [False, True])
@pytest.mark.parametrize("setting", ["", "store_secret", "secret_file"])
def test_a_customer_has_one_row_for_all_namespaces_and_copies(serve, tmp_path, setting, has_disk):
    settings = {setting: secret(tmp_path, FIRST)} if setting else {}
    variables = {f"KVLEDGER_{name.upper()}": value for name, value in settings.items()}
    settings |= {"disk_dir": str(tmp_path / "disk")} if has_disk else {}
    serve(BLOCKS, **settings)
    serve({"alice": 1}, cache_prefix="other", **settings)

    listed = report("--by-customer", **variables)
    rows = listed["customers"]
    assert (objects(rows), rows[-1]["customer"], listed["not_listed"]) == ([(None, 6), (None, 3), (None, 2)], "", [])
    assert sum(row["bytes"] for row in rows) == sum(row["bytes"] for row in listed["namespaces"]) > 0

    asked = report("--cache-salt", ODD, "--cache-salt", "nobody", **variables)["customers"]
    assert objects(asked) == [(ODD, 3), ("nobody", 0)]
    assert asked[0] == rows[1] | {"cache_salt": ODD}
    assert repr(ODD) in kvledger("keys", "--cache-salt", ODD, **variables).output


@pytest.mark.parametrize("setting", ["store_secret", "secret_file"])
def test_a_salt_without_the_secret_fails(serve, tmp_path, setting):
    serve(BLOCKS, **{setting: secret(tmp_path, FIRST)})
    assert "8 objects are hidden by a secret" in report("--cache-salt", "alice", code=1)["not_listed"][0]
    assert "may have several rows" in report("--by-customer")["not_listed"][0]


@pytest.mark.parametrize("has_disk", [False, True])
def test_a_file_or_a_salt_joins_a_customers_rows_of_two_secrets(serve, tmp_path, has_disk):
    disk = {"disk_dir": str(tmp_path / "disk")} if has_disk else {}
    serve({"alice": 2}, store_secret=secret(tmp_path, FIRST), **disk)
    serve({"alice": 3}, store_secret=secret(tmp_path, SECOND, FIRST), cache_prefix="later", **disk)
    variables = {"KVLEDGER_STORE_SECRET": str(tmp_path / "secret")}
    listed = report("--by-customer", **variables)
    assert objects(listed["customers"]) == ([(None, 5)] if has_disk else [(None, 3), (None, 2)])
    assert ["a row for each secret" in line for line in listed["not_listed"]] == [True] * (not has_disk)
    assert objects(report("--by-customer", "--cache-salt", "alice", **variables)["customers"]) == [("alice", 5)]


def test_a_sample_stands_only_for_objects_of_its_namespace_and_group(local, monkeypatch):
    monkeypatch.setattr(object_sizes, "MOST_QUESTIONS", 30)
    client = client_of(local.master_address, 0)
    try:
        put_bytes(client, [key("small", number) for number in range(100)], bytes(100))
        put_bytes(client, [key("states", number, group=1) for number in range(50)], bytes(3000))
        put_bytes(client, [key("large", number, namespace="other") for number in range(25)], bytes(2000))
    finally:
        client.close(HANG_S)
    rows = report("--by-customer", "--cache-salt", "large")["customers"]
    assert [(row["bytes"], row["estimated"]) for row in rows] == [(150_000, True), (50_000, False), (10_000, True)]
    assert "about 146.5 KiB" in kvledger("keys", "--by-customer").output


def test_the_table_stays_short_and_keeps_a_named_customer(tmp_path):
    disk = DiskTier(tmp_path / "disk")
    disk.open()
    for number in range(1, 201):
        disk.write(key(str(number), 0), memoryview(bytes(number)), number)
    options = "--by-customer", "--cache-salt", "1", "--disk-dir", disk.root
    variables = {"KVLEDGER_EMBEDDED_DIR": str(tmp_path / "store")}
    lines = kvledger("keys", *options, **variables).output.splitlines()
    assert len(lines) < 40
    assert [cell.strip() for line in lines[-3:-1] for cell in line.split("│")[1:4]] == [
        *(customer_of("1"), "1", "1 bytes"),
        *("179 more (see --json)", "179", "15.91 KiB"),
    ]
    assert [row["bytes"] for row in report(*options, **variables)["customers"]] == list(range(200, 0, -1))


# -- the names of models -------------------------------------------------------


def models(*options, **variables):
    (row,) = report(*options, **variables)["namespaces"]
    return row["models"]


def test_the_model_of_a_stopped_engine_is_named(serve):
    name = serve({None: 2}, cache_prefix="team")
    assert models() == [name]
    assert name in kvledger("keys").output


def test_a_disk_tier_tells_the_model_and_the_last_use_to_another_host(serve, tmp_path):
    disk = DiskTier(tmp_path / "disk")
    name = serve({None: 2}, disk_dir=str(disk.root))
    used_at = int(time.time()) - 3 * 86_400
    for days, entry in enumerate(list(disk.entries())):
        os.utime(disk.path(entry.key), (used_at, used_at - 86_400 * days))
    elsewhere = {"KVLEDGER_EMBEDDED_DIR": str(tmp_path / "another host"), "KVLEDGER_DISK_DIR": str(disk.root)}
    (row,) = report(**elsewhere)["namespaces"]
    assert (row["models"], row["last_use"]) == ([name], used_at)
    assert "3.0 days ago" in kvledger("keys", **elsewhere).output


def test_with_secret_file_only_the_secret_tells_the_model(serve, tmp_path):
    name = serve({None: 2}, disk_dir=str(tmp_path / "disk"), secret_file=secret(tmp_path, FIRST))
    notes = list(tmp_path.rglob("model-*"))
    assert [name.encode() in note.read_bytes() for note in notes] == [False, False]
    assert models() == []
    assert models(KVLEDGER_SECRET_FILE=secret(tmp_path, SECOND)) == []
    assert models(KVLEDGER_SECRET_FILE=secret(tmp_path, SECOND, FIRST)) == [name]


@pytest.mark.parametrize("content", [model_names.PLAIN + b"\x1b[2J\xff", model_names.ENCRYPTED, b""])
def test_a_strange_note_does_no_harm(serve, tmp_path, content):
    serve({None: 2}, disk_dir=str(tmp_path / "disk"))
    (note,) = (tmp_path / "disk" / TOP / PREFIXES).iterdir()
    note.write_bytes(content)
    shown = kvledger("keys", KVLEDGER_SECRET_FILE=secret(tmp_path, FIRST))
    assert (shown.exit_code, "\x1b" in shown.output) == (0, False)


def test_an_engine_serves_while_its_note_hangs(local, tmp_path, monkeypatch):
    disk_is_back = threading.Event()
    monkeypatch.setattr(model_names, "write_whole", lambda *_, **__: disk_is_back.wait(HANG_S))
    with live_engine(local, around=on_embedded(tmp_path / "store")) as engine:
        engine.serve("a", PROMPT)
        assert model_names.THREAD in [thread.name for thread in threading.enumerate()]
        disk_is_back.set()
    assert models() == []
