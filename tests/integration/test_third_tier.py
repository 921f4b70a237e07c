"""A tier that is only appended to `KINDS` serves engines and commands, and its failures cost only its own hits."""

import json
import threading
from errno import EIO

import pytest

from kvledger.tiers.interface import Rows, Stored
from kvledger.tiers.kinds import KINDS
from kvledger_conformance.engine.compat import STATE
from tests.support.commands import kvledger
from tests.support.database import Database, database_file
from tests.support.limits import HANG_S
from tests.support.live import NOTE, PROMPT, live_engine
from tests.support.processes import wait_until
from tests.support.secret_files import FIRST, write_secrets

SAVED = PROMPT[:17]
LONGER = [*SAVED, 300, 301, 302]
HIT = 16
CASES = {
    "plain": ({}, {}),
    "two ranks": ({"ranks": 2}, {}),
    "zstd": ({"compression": "zstd"}, {}),
    "another size": ({"ranks": 2, "heads": 4}, {"ranks": 1}),
    "window": ({"windows": (None, 6)}, {}),
    "state": ({"windows": (None, STATE)}, {}),
}
"""The engine that saves, and what differs in the engine that loads."""


@pytest.fixture(autouse=True)
def database(tmp_path):
    before = list(KINDS)
    with database_file(tmp_path) as file:
        KINDS.append(lambda _settings, _join: Database(file))
        yield Database(file)
        KINDS[:] = before


def serve(engine, prompt=LONGER):
    """Returns the tokens that vLLM has not computed."""
    name = f"r{len(engine.requests)}"
    engine.serve(name, prompt, max_tokens=1)
    engine.assert_outputs()
    return len(prompt) - engine.computed[name]


def save_below(engine):
    """Returns the keys of a prompt that only the tiers have now."""
    assert serve(engine, SAVED) == 0
    engine.await_files()
    keys = set(engine.plain_keys())
    engine.forget_objects()
    return keys


def blocks_in(tier):
    return {entry.key for entry in tier.entries() if not NOTE.search(entry.key)}


def faults_of(engine):
    snapshot = engine.connector.snapshot()
    of_ranks = [fault for rank in engine.ranks for fault in rank.connector.rank_side.snapshot().faults]
    return {*snapshot["faults"], *snapshot["lookups"].get("faults", ()), *of_ranks}


def damage(tier):
    for key, size, _ in list(tier.entries()):
        rows = Rows.new(1, size)
        tier.read_each([key], rows)
        rows.memory[0] ^= 1
        tier.remove(key)
        tier.write_new([Stored(key, rows.memory, size)])


@pytest.mark.parametrize("case", CASES)
def test_the_tier_takes_saves_and_serves_hits(engines, database, case):
    facts, changes = CASES[case]
    first = engines(**facts)
    assert save_below(first) == blocks_in(database)
    second = engines(**facts | changes)
    assert serve(second) == HIT
    second.await_files()
    assert faults_of(first) | faults_of(second) == set()


@pytest.mark.parametrize("has_secret", [False, True])
@pytest.mark.parametrize("is_writable", [True, False])
def test_a_hit_returns_to_the_memory(engines, database, tmp_path, has_secret, is_writable):
    settings = {"secret_file": write_secrets(tmp_path / "secret", FIRST)} if has_secret else {}
    keys = save_below(engines(**settings))
    KINDS[-1] = lambda _settings, _join: Database(database.place, is_writable=is_writable)
    second = engines(**settings)
    assert serve(second) == HIT
    second.await_files()
    second.assert_right()
    assert keys < set(second.plain_keys())
    assert blocks_in(database) == (set(second.plain_keys()) if is_writable else keys)


def test_damaged_objects_are_computed_and_replaced(engines, database):
    save_below(engines())
    damage(database)
    second = engines()
    save_below(second)
    assert "read_file wrong checksum" in faults_of(second)
    assert serve(engines()) == HIT


@pytest.mark.parametrize("ranks", [1, 2])
def test_two_tiers_take_each_save_and_complete_each_other(engines, database, folder, ranks):
    first = engines(disk_dir=str(folder.root), ranks=ranks)
    keys = save_below(first)
    assert blocks_in(folder) == blocks_in(database) == keys
    hashes = first.requests["r0"].block_hashes
    for key in keys:
        (folder, database)[hashes.index(first.hash_in(key)) % 2].remove(key)
    second = engines(disk_dir=str(folder.root), ranks=ranks)
    assert serve(second) == HIT
    second.await_files()
    second.assert_right()
    assert keys < set(second.plain_keys())
    assert faults_of(second) == set()


def test_damage_in_one_tier_leaves_the_objects_of_the_other(engines, database, folder):
    keys = save_below(engines(disk_dir=str(folder.root)))
    damage(folder)
    second = engines(disk_dir=str(folder.root), role="kv_consumer")
    serve(second)
    second.await_files()
    assert "read_file wrong checksum" in faults_of(second)
    assert blocks_in(database) == keys
    assert serve(engines(disk_dir=str(folder.root))) == HIT


class Failure:
    """In place of a method. It raises, or without an error it hangs until it is `over`."""

    def __init__(self, error):
        self.error = error
        self.met = threading.Event()
        self.over = threading.Event()

    def __call__(self, *_arguments, **_options):
        self.met.set()
        if self.error is None:
            self.over.wait(2 * HANG_S)
        raise (self.error or OSError)(EIO, "the test's failure")


FAILURES = [
    pytest.param(
        position,
        method,
        error,
        id=f"{position}-{method}-{error.__name__ if error else 'hangs'}",
        marks=pytest.mark.short if (position, error) == ("last", RuntimeError) else (),
    )
    for position in ("first", "last")
    for method in ("open", "has_each", "read_each", "write_new", "touch_each")
    for error in (OSError, ConnectionError, RuntimeError, None)
]


@pytest.mark.long
@pytest.mark.parametrize(("position", "method", "error"), FAILURES)
def test_a_failing_tier_costs_only_its_own_hits(request, engines, folder, monkeypatch, position, method, error):
    """The first writable tier borrows the staging rows of each save, and the other tiers copy from the memory."""
    if position == "first":
        KINDS.reverse()
    save_below(engines())
    failure = Failure(error)
    monkeypatch.setattr(Database, method, failure)
    try:
        engine = engines(disk_dir=str(folder.root))
        serve(engine)
        assert failure.met.wait(HANG_S)
        other = list(range(200, 217))
        assert serve(engine, other) == 0
        assert engine.scheduler.reset_prefix_cache()
        assert serve(engine, other) == HIT, "from the memory"
        hashes = set(engine.requests["r1"].block_hashes)
        wait_until(lambda: hashes <= set(map(engine.hash_in, blocks_in(folder))))
        if (position, method) == ("first", "read_each") and error is not ConnectionError:
            engine.await_files()
            reason = "a lookup chooses the first tier that has a block, also if the reads of that tier fail"
            request.applymarker(pytest.mark.xfail(strict=True, raises=AssertionError, reason=reason))
        engine.forget_objects()
        assert engine.scheduler.reset_prefix_cache()
        assert serve(engine, other) == HIT, "from the folder"
        if error:
            wait_until(lambda: faults_of(engine))
    finally:
        failure.over.set()


def test_the_commands_list_and_clear_the_tier(database, start_store):
    with live_engine(start_store()) as engine:
        keys = save_below(engine)
        namespace = engine.connector.snapshot()["namespace"]
    listed = kvledger("keys", "--json", "--sample=9")
    (row,) = json.loads(listed.stdout)["namespaces"]
    assert row["objects"] == row["files"] == row["read_back"] == len(keys)

    cleared = kvledger("clear", namespace, "--yes")
    assert cleared.exit_code == 0, cleared.output
    assert "has no lock" in " ".join(cleared.output.split())
    assert database.entries() == []
