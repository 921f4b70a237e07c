"""The folder on a real network file system. Each of two hosts has its own mount of one CephFS, and its own store."""

import contextlib
import itertools
import time

import pytest

from kvledger.local_store.attachment import running_local_store
from kvledger.runtime.clock import running_time
from kvledger.tiers.disk.tier import DiskTier
from tests.support import clients
from tests.support.cephfs import running_cephfs
from tests.support.commands import kvledger
from tests.support.fleets import keys_in, random_prompt
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, live_engine
from tests.support.processes import wait_until
from tests.support.watched import file_of

pytestmark = pytest.mark.long

HIT, BLOCKS, PAGE = 16, 5, 4096
HERE, THERE = HOSTS = 0, 1
FROZEN_S = 60.0


@pytest.fixture(scope="module")
def cephfs(tmp_path_factory):
    with running_cephfs(tmp_path_factory.mktemp("cephfs")) as running:
        yield running


@pytest.fixture(scope="module")
def stores(cephfs, store, tmp_path_factory):
    with running_local_store(tmp_path_factory.mktemp("other"), 64 << 20) as other, clients.shared(other):
        yield store, other


@pytest.fixture
def folders(cephfs, request):
    """One folder, as each host sees it."""
    return [DiskTier(mount / request.node.name) for mount in cephfs.mounts]


@pytest.fixture
def engine_on(stores, folders, request):
    """Makes an engine on a host. vLLM computes a request whose load fails."""

    def make(host, **facts):
        facts |= {"cache_prefix": request.node.name, "disk_dir": str(folders[host].root), "load_failures": "recompute"}
        return stack.enter_context(live_engine(stores[host], **facts))

    with contextlib.ExitStack() as stack:
        yield make


def ask(engine, seed):
    """Returns the tokens that were not computed, so a failed load is no hit. vLLM's own cache has none of them."""
    assert engine.scheduler.reset_prefix_cache()
    engine.serve(name := f"r{len(engine.requests)}", random_prompt(seed), max_tokens=1)
    return len(PROMPT) - engine.computed[name]


def serve(engine, seed):
    """`ask`, and wait until the files are up to date."""
    hit = ask(engine, seed)
    engine.await_files()
    return hit


def new_files(engine, folder, seed):
    """Serve a new prompt, and return the keys of its files."""
    before = set(engine.plain_keys())
    assert serve(engine, seed) == 0
    keys = set(engine.plain_keys()) - before
    assert sum(map(folder.has, keys)) == BLOCKS
    return keys


def limit(folder, pages):
    """Leave room for so many pages, for all engines. A block takes one page, and the setting allows no such small limit."""
    folder.open()
    size = folder.usage()[0] + pages * PAGE
    DiskTier(folder.root, size).open()
    return size


def test_each_host_hits_the_others_prompts_also_right_after_a_miss(engine_on, folders):
    engines = [engine_on(host) for host in HOSTS]
    for writer, reader in ((HERE, THERE), (THERE, HERE)):
        only_reads = engine_on(reader, role="kv_consumer")
        assert serve(only_reads, seed=writer) == 0
        new_files(engines[writer], folders[writer], seed=writer)
        assert serve(engines[reader], seed=writer) == HIT
    for engine in engines:
        engine.assert_right()


def test_the_other_host_need_not_wait_for_a_new_file(folders, keys):
    """After a file was closed and then renamed, Ceph can keep another client waiting for its journal's next flush: 5 s."""
    folders[HERE].open()
    written = keys.object_keys(shard=0, names=[bytes([number]) * 8 for number in range(30)])
    for key in written:
        folders[HERE].write(key, memoryview(bytes(PAGE)), PAGE)
    for key in written:
        begin = running_time()
        assert folders[THERE].has(key)
        assert running_time() - begin < 2.0  # only the duration shows that Ceph has made the client wait


def test_two_hosts_that_write_together_keep_one_limit(engine_on, folders):
    pages = 4 * BLOCKS
    size = limit(folders[HERE], pages)
    engines = [engine_on(host) for host in HOSTS]
    for seed in range(6):  # the prompts of one host would fit, but not those of both
        ask(engines[seed % 2], seed)
    for engine in engines:
        engine.await_files()
    kept = keys_in(folders[HERE])
    assert pages // 2 <= len(kept) <= pages
    assert all(kept & set(engine.plain_keys()) for engine in engines)
    assert keys_in(folders[THERE]) == kept
    used, shown = folders[THERE].usage()
    assert (used <= size, shown, folders[HERE].usage()) == (True, size, (used, size))


def test_a_use_on_one_host_keeps_a_prompt_while_the_other_host_trims(engine_on, folders):
    limit(folders[HERE], 6 * BLOCKS)
    here, there = engine_on(HERE), engine_on(THERE)
    oldest, unused, *_ = (new_files(here, folders[HERE], seed) for seed in range(4))
    assert oldest | unused <= keys_in(folders[HERE])  # this host has now seen the old times
    assert serve(there, 0) == HIT
    for seed in range(4, 10):
        serve(here, seed)
        if not unused & (kept := keys_in(folders[HERE])):
            break
    assert (oldest - kept, unused & kept) == (set(), set())


def test_a_clear_on_one_host_is_final_for_the_other(engine_on, folders, stores):
    here, there = engine_on(HERE), engine_on(THERE)
    keys = new_files(here, folders[HERE], 0)
    assert all(file_of(folders[THERE], key) for key in keys)  # the other host's caches now have the names and the bytes
    namespace = f"{here.cache_prefix}@{here.connector.snapshot()['namespace']}"
    command = ["clear", namespace, "--yes", "--force", "--disk-dir", str(folders[HERE].root)]
    result = kvledger(*command, KVLEDGER_EMBEDDED_DIR=str(stores[HERE].directory))
    assert (result.exit_code, here.stored_keys()) == (0, []), result.output
    assert (any(map(folders[THERE].has, keys)), keys_in(folders[THERE])) == (False, set())
    assert serve(there, 0) == 0
    assert serve(here, 0) == HIT  # what was computed after the clear is shared again
    here.assert_right()


def test_a_frozen_server_costs_only_the_folders_hits_and_only_meanwhile(cephfs, engine_on, folders):
    here, there = engines = [engine_on(host) for host in HOSTS]
    known = new_files(here, folders[HERE], 0)
    assert all(map(folders[THERE].has, known))  # the client can answer this lookup by itself, but not the read
    with cephfs.frozen():  # each request ends while the server is still frozen
        end = time.monotonic() + FROZEN_S
        assert ask(there, 0) == 0
        for seed in itertools.count(100, 2):
            for host, engine in enumerate(engines):
                assert (ask(engine, seed + host), ask(engine, seed + host)) == (0, HIT)
            if (left_s := end - time.monotonic()) <= 0:
                break
            time.sleep(min(left_s, 5.0))  # the pace of the requests
    for engine in engines:  # the short limits have ended each wait
        assert "late load" not in engine.ranks[0].connector.rank_side.snapshot().faults

    seeds = itertools.count(1000)

    def is_hit(writer, reader):
        serve(writer, seed := next(seeds))
        return serve(reader, seed) == HIT

    wait_until(lambda: is_hit(here, there) and is_hit(there, here), HANG_S, 0.5)
    for engine in engines:
        engine.assert_right()
