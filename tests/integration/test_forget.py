"""`kvledger forget --cache-salt` beside running engines, on a real store with a disk tier."""

import contextlib
import json
import logging
import os
from functools import partial
from unittest import mock

import pytest

from harness.store_secret import store_secret
from kvledger import labels
from kvledger.cli import forgetting, masters, stored
from kvledger.mooncake.codes import Code
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from kvledger.runtime.times import FORGET_POLL_S
from kvledger.scheduler.forgotten import DROPPED
from kvledger.tiers.disk import layout
from kvledger_conformance.engine.compat import STATE
from tests.support.commands import kvledger
from tests.support.customers import in_files, in_memory, serve, stored_tokens
from tests.support.earlier import run_in_last_release
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.processes import wait_until
from tests.support.releases import until
from tests.support.secret_files import FIRST, SECOND, write_secrets
from tests.support.tenants import store_with_tenants
from tests.support.volumes import read_only_view

WHOLE = len(PROMPT)
LEAVES, STAYS = "-le@ves/ [bold].*\n\udcff ü", "stays"
ENGINES = {
    "default": {},
    "plain": {"store_secret": "off"},
    "hybrid, with two ranks": {"windows": (None, 8, STATE), "ranks": 2, "heads": 2},
    "with an age limit and a tenant": {"max_age_s": 366 * 86_400, "tenant_id": "team"},
}


@pytest.fixture(autouse=True)
def short_signals(request, monkeypatch):
    """Only an engine with write-back needs the command's wait."""
    if "write_back" not in request.node.name:
        monkeypatch.setattr(forgetting, "FORGET_SIGNAL_S", FORGET_POLL_S)


@pytest.fixture
def local(start_store, folder):
    return start_store("service", disk_dir=str(folder.root), global_segment_size="32MiB")


@pytest.fixture
def start(local):
    around = on_embedded(local.directory)
    with contextlib.ExitStack() as stack:
        yield lambda **facts: stack.enter_context(live_engine(local, around=around, **facts))


def forget(salt=LEAVES, *arguments, **settings):
    variables = {f"KVLEDGER_{name.upper()}": str(value) for name, value in settings.items()}
    return kvledger("forget", f"--cache-salt={salt}", *arguments, COLUMNS="1000", **variables)


@pytest.mark.parametrize("facts", ENGINES.values(), ids=ENGINES)
def test_a_customer_leaves_every_tier_and_namespace_and_the_others_keep_all(local, start, folder, facts, caplog):
    caplog.set_level(logging.DEBUG, "kvledger")
    engines = [start(cache_prefix=prefix, log_requests=True, **facts) for prefix in ("", "second@model")]
    for engine in engines:
        serve(engine, STAYS), serve(engine, None)
    others = in_memory(local), in_files(folder)
    serve(engines[0], LEAVES), serve(engines[1], LEAVES, keep="1h")
    objects, files = len(in_memory(local) - others[0]), len(in_files(folder) - others[1])
    assert min(objects, files) >= 10
    assert "le@ves" not in "".join([*in_memory(local), *in_files(folder), caplog.text])

    done = forget()

    assert done.exit_code == 0, done.output
    assert f"{objects} objects removed" in done.output
    assert f"{files} files removed" in done.output
    assert all(place in done.output for place in ("local prefix cache", "request logs", "0.9.0"))
    assert (in_memory(local), in_files(folder)) == others
    assert not [key for key in list_keys(local.metrics_port) if "forget" in key], "the signals are gone, too"
    assert [stored_tokens(engines[1], salt) for salt in (LEAVES, STAYS, None)] == [0, WHOLE, WHOLE]


@pytest.mark.parametrize("end", [b"", b"\n", b"\r\n"])
def test_a_salt_on_standard_input_names_the_same_customer(local, start, folder, end):
    salt, engine = " \udcff ü", start()
    serve(engine, salt), serve(engine, "-")
    line = os.fsencode(salt) + end

    listed = kvledger("keys", "--json", "--cache-salt", "-", "--cache-salt", STAYS, stdin=line)
    rows = json.loads(listed.stdout)["customers"]
    assert [(row["cache_salt"], row["objects"]) for row in rows] == [(salt, 5), (STAYS, 0)]

    assert kvledger("forget", "--cache-salt", "-", stdin=line).exit_code == 0
    assert [stored_tokens(engine, one) for one in (salt, "-")] == [0, WHOLE]


@pytest.mark.parametrize("command", ["keys", "forget"])
@pytest.mark.parametrize("given", [b"", b"\n", b"alice\nbob\n"])
def test_standard_input_must_have_exactly_one_salt(local, command, given):
    """A list of salts would pass for one unknown customer, and `forget` would succeed."""
    done = kvledger(command, "--cache-salt", "-", stdin=given)
    assert (done.exit_code, "standard input" in done.output, "alice" in done.output) == (2, True, False)


def test_no_label_in_memory_can_be_tested_against_a_guessed_salt(local, start, folder, tmp_path):
    serve(start(), STAYS)
    plain_files = in_files(folder)
    serve(start(secret_file=write_secrets(tmp_path / "secret", FIRST)), STAYS)
    digest = labels.customer_of(STAYS)
    assert [digest in key for key in plain_files] == [True] * 5
    assert [digest in key for key in in_memory(local) | in_files(folder) - plain_files] == [False] * 10


@pytest.mark.parametrize("setting", ["secret_file", "store_secret"])
def test_the_command_fails_until_it_has_each_secret_that_keys_a_label(local, start, folder, tmp_path, setting):
    for number, material in enumerate((FIRST, SECOND)):
        serve(start(**{setting: write_secrets(tmp_path / str(number), material)}, cache_prefix=str(number)), LEAVES)
    for lacking in ({}, {setting: tmp_path / "1"}):
        done = forget(**lacking)
        assert (done.exit_code, "may be this customer's" in done.output) == (1, True)
    assert len(in_memory(local)) == 5

    assert forget(**{setting: write_secrets(tmp_path / "rotated", SECOND, FIRST)}).exit_code == 0
    assert in_memory(local) | in_files(folder) == set()


def evict_all(engine):
    for number in range(15):
        serve(engine, None, [number, *PROMPT])


def has_dropped_all(engine):
    return DROPPED in engine.connector.scheduler_side.observer.faults.counts()


@pytest.mark.parametrize("secret", [{}, {"store_secret": "off"}], ids=str)
def test_write_back_does_not_save_a_forgotten_customer_later(start, secret):
    engines = [start(write_policy="write_back", num_blocks=65, tenant_id=one, **secret) for one in ("ours", "theirs")]
    for engine in engines:
        serve(engine, LEAVES), serve(engine, STAYS)
    assert forget(tenant_id="ours", **secret).exit_code == 0
    for engine, of_leaving in zip(engines, (0, WHOLE), strict=True):
        evict_all(engine)
        assert [stored_tokens(engine, salt) for salt in (LEAVES, STAYS)] == [of_leaving, WHOLE]


@pytest.mark.parametrize("cause", ["another secret", "no answer"])
def test_write_back_drops_all_customers_if_it_cannot_tell_who_is_forgotten(start, tmp_path, cause):
    own = {"secret_file": write_secrets(tmp_path / "secret", FIRST)} if cause == "another secret" else {}
    engine = start(write_policy="write_back", num_blocks=65, **own)
    serve(engine, LEAVES), serve(engine, None)
    silent = mock.patch.object(engine.clients["lookup"], "probe", return_value=[int(Code.INTERNAL_ERROR)])
    with silent if cause == "no answer" else contextlib.nullcontext():
        assert forget().exit_code == 0
        wait_until(lambda: has_dropped_all(engine))
    evict_all(engine)
    assert [stored_tokens(engine, salt) for salt in (LEAVES, None)] == [0, WHOLE]


def test_a_key_that_the_masters_list_cuts_is_removed_too(start):
    engine = start(cache_prefix="two\nlines")
    serve(engine, LEAVES)
    assert "5 objects removed" in forget().output
    assert stored_tokens(engine, LEAVES) == 0


def test_what_a_killed_writer_has_left_is_removed(start, folder):
    serve(start(), LEAVES)
    unfinished = folder.root / layout.TOP / layout.NEW / f"{'a' * 32}.part"
    unfinished.write_bytes(b"KV")
    assert (forget().exit_code, unfinished.exists()) == (0, False)


def test_each_place_is_scanned_once(start):
    serve(start(), LEAVES)
    with contextlib.ExitStack() as stack:
        listings = stack.enter_context(mock.patch.object(masters, "list_keys", wraps=masters.list_keys))
        subfolders = stack.enter_context(mock.patch.object(layout, "files_in", wraps=layout.files_in))
        searches = stack.enter_context(mock.patch.object(MooncakeClient, "remove_matching"))
        assert "5 objects removed" in forget().output
    assert (listings.call_count, searches.call_count, subfolders.call_count) == (1, 0, layout.SUBFOLDERS)


def test_a_named_tenant_forgets_only_its_own_customer_and_needs_no_other_tenants_secret(start, tmp_path):
    theirs = start(tenant_id="theirs", secret_file=write_secrets(tmp_path / "secret", FIRST))
    engines = [start(), start(tenant_id="ours"), theirs]
    for engine in engines:
        serve(engine, LEAVES)
    assert forget(tenant_id="ours").exit_code == 0
    assert [stored_tokens(engine, LEAVES) for engine in engines] == [WHOLE, 0, WHOLE]


def test_a_master_that_lists_no_keys_searches_itself_and_an_empty_answer_fails(tmp_path):
    with store_with_tenants(tmp_path, 32, {"default": 8, "ours": 8}) as store:
        values = store.values("ours")
        with live_engine(store, tenant_id="ours") as engine:
            serve(engine, LEAVES), serve(engine, STAYS)
            wrong_secret = forget(**values | {"store_secret": write_secrets(tmp_path / "other", SECOND)})
            assert (wrong_secret.exit_code, "gave no list" in wrong_secret.output) == (1, True)
            wrong_tenant = forget(**store.values(None))
            assert (wrong_tenant.exit_code, "other tenants have objects" in wrong_tenant.output) == (1, True)
            with mock.patch.object(stored, "remove", wraps=stored.remove) as search:
                done = forget(**values)
            assert labels.customer_of(LEAVES) not in search.call_args.args[1], "the master learns no plain digest"
            assert (done.exit_code, "5 objects removed" in done.output, "not final" in done.output) == (0, True, True)
            assert [stored_tokens(engine, salt) for salt in (LEAVES, STAYS)] == [0, WHOLE]


def test_without_a_store_the_files_go_and_a_missing_disk_tier_fails(local, folder, tmp_path):
    with live_engine(local, around=on_embedded(local.directory)) as engine:
        serve(engine, LEAVES)
    local.stop()
    folder.root.rename(tmp_path / "unmounted")
    done = forget(LEAVES, "--disk-dir", tmp_path / "unmounted")
    assert (done.exit_code, "5 files removed" in done.output, "not here now" in done.output) == (1, True, True)
    assert "le@ves" not in done.output


def test_files_in_a_read_only_disk_tier_fail(local, folder, tmp_path):
    with live_engine(local, disk_dir=str(folder.root)) as engine:
        serve(engine, LEAVES)
    with read_only_view(folder.root, tmp_path / "view") as view:
        done = forget(LEAVES, "--disk-dir", view, embedded_dir=tmp_path / "no store")
    assert (done.exit_code, "5 files stay" in done.output) == (1, True)


def test_during_a_store_upgrade_both_stores_forget(store, local):
    for one in (store, local):
        with live_engine(one, cache_prefix="upgrade") as engine:
            serve(engine, LEAVES)
    both = f"{store.master_address} to {local.master_address}"
    ports = [f"--old-master-http=127.0.0.1:{store.metrics_port}", f"--master-http=127.0.0.1:{local.metrics_port}"]
    done = forget(LEAVES, *ports, master_server_address=both, store_secret=store_secret())
    assert (done.exit_code, "10 objects removed" in done.output) == (0, True), done.output


def test_a_dead_master_fails_after_the_files_have_gone(start, folder):
    serve(start(), LEAVES)
    with mock.patch.object(MooncakeClient, "remove", lambda _, keys: [-900] * len(keys)):
        done = forget()
    assert (done.exit_code, "not the store's memory" in done.output, in_files(folder)) == (1, True, set())


@pytest.mark.parametrize("arguments", [[], ["--cache-salt="], ["--cache-salt=a", "--expired"]], ids=str)
def test_the_command_needs_exactly_one_thing_to_forget(arguments):
    assert kvledger("forget", *arguments).exit_code == 2


SALTED_IN_THE_RELEASE = """
import ast, sys, types
from vllm import SamplingParams
from vllm.v1.request import Request
from tests.support.live import PROMPT, live_engine
for facts in ast.literal_eval(sys.argv[2]):
    with live_engine(types.SimpleNamespace(master_address=sys.argv[1]), **facts) as engine:
        params = SamplingParams(temperature=0, max_tokens=2, ignore_eos=True)
        engine.submit(Request("r", [*PROMPT, 1], params, None, cache_salt="stays", block_hasher=engine.hasher))
        engine.run_to_idle()
        engine.await_files()
"""


@until(36)
def test_what_the_last_release_has_stored_for_a_customer_hits_and_gets_its_label(store, folder, tmp_path):
    common = {"disk_dir": str(folder.root)}
    kinds = [{}, {"secret_file": write_secrets(tmp_path / "secret", FIRST)}, {"windows": (None, 8, STATE)}]
    work = [common | facts | {"cache_prefix": f"earlier {number}"} for number, facts in enumerate(kinds)]
    (tmp_path / "release").mkdir()
    run_in_last_release(tmp_path / "release", SALTED_IN_THE_RELEASE, store.master_address, repr(work))
    engine_with = partial(live_engine, store)
    for facts in work:
        before = in_files(folder)
        with engine_with(**facts, max_age_s=3600) as limited:
            assert stored_tokens(limited, STAYS) == 0, "nobody knows how old these objects are"
        with engine_with(**facts) as engine:
            assert serve(engine, STAYS) == WHOLE
            engine.assert_outputs()
        assert sum(bool(labels.label_in(key).customer) for key in in_files(folder) - before) >= 5
