"""What `kvledger/tiers/interface.py` demands of every tier. A new tier needs one entry in `CASES`."""

import contextlib
import mmap
import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import repeat
from operator import methodcaller
from typing import NamedTuple

import pytest

from kvledger.keys import KeySpace
from kvledger.local_store.ports import free_ports
from kvledger.settings.loading import load_settings
from kvledger.tiers.interface import Rows, Stored, Tier
from kvledger.tiers.kinds import KINDS, tiers_of
from tests.support.clients import connect
from tests.support.database import Database, database_file
from tests.support.limits import HANG_S
from tests.support.storage import storage_of
from tests.support.stores import put_bytes
from tests.support.volumes import read_only_view

PAGE = mmap.PAGESIZE
GUARD = b"\xee" * PAGE
SPACE = KeySpace(namespace="ns", cache_prefix="../a_%.*'é")
"""A cache prefix is users' text. No tier may take it for a path or a pattern."""
KEYS = SPACE.object_keys(shard=0, names=[bytes([number]) * 8 for number in range(40)])
A, B, C = KEYS[:3]


def join(storage):
    return connect(storage.client(), name="contract")


def content(key, size=100):
    return random.Random(key).randbytes(size)


def write(tier, objects, **options):
    """Returns the new keys. Like a staging row, each row is longer than its object, and is used again after the call."""
    stored = [Stored(key, memoryview(bytearray(data + GUARD)), len(data)) for key, data in objects.items()]
    new = [one.key for one in tier.write_new(stored, **options)]
    for one in stored:
        one.row[:] = bytes(len(one.row))
    return new


def read(tier, keys, size=100, pitch=None):
    """For each key: the object, None if it is missing, or else the tier's answer."""
    pitch = pitch or size
    memory = memoryview(mmap.mmap(-1, len(keys) * pitch + 2 * PAGE))
    memory[:PAGE] = GUARD
    memory[-PAGE:] = GUARD
    rows = Rows(memory[PAGE:], pitch, size)  # callers may give more rows than keys
    answers = tier.read_each(keys, rows)
    assert memory[:PAGE] == memory[-PAGE:] == GUARD, "wrong bytes beside the rows"

    def result(number, answer):
        if isinstance(answer, int) and answer <= size:
            return bytes(rows.row(number)[:answer])
        return None if isinstance(answer, FileNotFoundError) else answer

    return [result(number, answer) for number, answer in enumerate(answers)]


# -- the tiers -----------------------------------------------------------------


class Place(NamedTuple):
    """Where a tier has its objects. Each call of `make` stands for another process."""

    make: Callable[[], Tier]
    fill: Callable[[dict[str, bytes]], object]
    settings: dict[str, str] | None = None


def named_by(settings, fill):
    def make():
        (tier,) = tiers_of(storage_of(settings), join)
        return tier

    return Place(make, fill, settings)


@pytest.fixture
def writable_folder(folder):
    folder.open()
    return named_by({"disk_dir": str(folder.root)}, partial(write, folder))


@pytest.fixture
def read_only_folder(writable_folder, folder, tmp_path):
    with read_only_view(folder.root, tmp_path / "view") as root:
        yield named_by({"disk_dir": str(root)}, writable_folder.fill)


@pytest.fixture
def old_store(store):
    client = join(store.storage(load_settings({}, {})))

    def fill(objects):
        for key, data in objects.items():
            assert put_bytes(client, [key], data) == [0]

    yield named_by({"master_server_address": f"{store.master_address} to 127.0.0.1:{free_ports(1)[0]}"}, fill)
    client.remove_by_prefix("kvl", force=True)
    client.close(HANG_S)


@pytest.fixture
def database(tmp_path):
    with database_file(tmp_path) as file:
        yield Place(partial(Database, file), partial(write, Database(file)))


# -- the rules: `start` fills the place, and returns a new open tier -------------


def each_key_gets_its_answer_in_order(start):
    objects = {key: content(key) for key in KEYS[1::3]}
    tier = start(objects)
    asked = [*reversed(KEYS), B]
    assert tier.has_each(asked) == [key in objects for key in asked]
    assert read(tier, KEYS) == [objects.get(key) for key in KEYS], "wrong bytes"


def objects_of_any_size_arrive_in_their_rows(start):
    sizes = [2 * PAGE + 16, 1, PAGE - 1, PAGE, PAGE + 1, 2 * PAGE]
    objects = {key: content(key, size) for key, size in zip(KEYS, sizes, strict=False)}
    tier = start(objects)
    for pitch in (max(sizes), 3 * PAGE):
        assert read(tier, list(objects), max(sizes), pitch) == list(objects.values()), "wrong bytes"


def a_long_object_stays_in_its_row_and_never_looks_whole(start):
    tier = start({A: content(A, PAGE + 1), B: content(B), C: content(C, PAGE + 1)})
    for pitch in (100, PAGE):
        first, second, third = read(tier, [A, B, C], 100, pitch)
        assert second == content(B), "wrong bytes"
        assert all(answer == PAGE + 1 or isinstance(answer, OSError) for answer in (first, third))


def open_may_be_repeated(start):
    tier = start({A: content(A)})
    assert isinstance(tier.open(), list)
    assert read(tier, [A]) == [content(A)], "wrong bytes"


def threads_read_at_once(start):
    tier = start({key: content(key) for key in KEYS})
    with ThreadPoolExecutor(4) as threads:
        found = list(threads.map(lambda key: read(tier, [key]), KEYS))
    assert found == [[content(key)] for key in KEYS], "wrong bytes"


def upkeep_and_copies_keep_the_objects(start):
    tier = start({A: content(A)})
    before = tier.last_clear()
    tier.tidy()
    tier.figures()
    with tier.copying() as allowed:
        assert allowed
        assert tier.has_each([A]) == [True]
    assert tier.last_clear() == before


def a_removal_takes_only_its_object_and_may_be_repeated(start):
    tier = start({A: content(A), B: content(B)})
    other = start()
    assert other.has_each([A]) == [True]  # Mooncake now leases the object
    tier.remove(A)
    tier.remove(A)
    assert other.has_each([A, B]) == [False, True]
    assert read(other, [A, B]) == [None, content(B)], "wrong bytes"


def a_refused_removal_raises(start):
    tier = start({A: content(A)})
    tier.remove(B)
    with pytest.raises(OSError, match=r"(?i)read-only"):
        tier.remove(A)
    assert read(tier, [A]) == [content(A)], "wrong bytes"


def the_entries_name_each_object_and_its_size(start):
    tier = start({A: content(A), B: content(B, PAGE + 1)})
    assert sorted(entry[:2] for entry in tier.entries()) == [(A, 100), (B, PAGE + 1)]


def a_write_reaches_other_processes_and_names_the_new_objects(start):
    tier = start()
    other = start()
    assert other.has_each([A, B]) == [False, False]
    assert write(tier, {}) == []
    assert write(tier, {A: content(A)}) == [A]
    assert write(tier, {A: content(A), B: content(B)}, durable=True) == [B]
    assert other.has_each([A, B]) == [True, True]
    assert read(other, [A, B]) == [content(A), content(B)], "wrong bytes"


def an_empty_object_exists(start):
    """The notes of conversations are such objects."""
    tier = start()
    tier.write_new([Stored(A, memoryview(b""), 0)])
    assert tier.touch_each([A, B], repeat(time.time_ns())) == [True, False]
    assert tier.has_each([A, B]) == [True, False]


def racing_writers_leave_one_whole_object(start):
    versions = [content(number, 16 * PAGE) for number in range(4)]
    tiers = [start(), start()] * 2

    def race(tier, version):
        for key in KEYS[:8]:
            assert read(tier, [key], len(version))[0] in [None, *versions], "wrong bytes"
            write(tier, {key: version})
            assert read(tier, [key], len(version))[0] in versions, "wrong bytes"

    with ThreadPoolExecutor(len(tiers)) as threads:
        list(threads.map(race, tiers, versions))


def a_demoted_object_stays_while_there_is_room(start):
    tier = start({A: content(A)})
    assert tier.demote([A, B]) in (0, 1)
    assert tier.demote([A, B]) == 0
    assert tier.has_each([A, B]) == [True, False]


def a_clear_takes_exactly_the_selected_keys(start):
    similar = [A.replace("a_", "ab"), A.replace("a_", "A_"), A.replace(".*", "x"), A.replace("@ns@", "@ns2@")]
    tier = start({key: content(key) for key in [A, B, *similar]})
    selects = methodcaller("startswith", SPACE.prefix())
    assert tier.keys(selects) == {A, B}
    with tier.clearing():
        assert tier.clear(selects) == 2
    assert sorted(entry[:2] for entry in tier.entries()) == sorted((key, 100) for key in similar)


def a_clear_that_claims_to_be_final_keeps_copies_out(start):
    command = start({A: content(A)})
    engine = start()
    before = engine.last_clear()
    with command.clearing() as is_final, engine.copying() as allowed:
        assert not (is_final and allowed)
    assert not is_final or engine.last_clear() != before
    with engine.copying() as allowed:
        assert allowed


READS = [
    each_key_gets_its_answer_in_order,
    objects_of_any_size_arrive_in_their_rows,
    a_long_object_stays_in_its_row_and_never_looks_whole,
    open_may_be_repeated,
    threads_read_at_once,
    upkeep_and_copies_keep_the_objects,
]
REMOVALS = [a_removal_takes_only_its_object_and_may_be_repeated]
LISTS = [the_entries_name_each_object_and_its_size]
WRITES = [
    a_write_reaches_other_processes_and_names_the_new_objects,
    an_empty_object_exists,
    racing_writers_leave_one_whole_object,
    a_demoted_object_stays_while_there_is_room,
    a_clear_takes_exactly_the_selected_keys,
    a_clear_that_claims_to_be_final_keeps_copies_out,
]
CASES = {
    "writable_folder": READS + LISTS + REMOVALS + WRITES,
    "read_only_folder": READS + LISTS + [a_refused_removal_raises],
    "old_store": READS + REMOVALS,  # the commands ask its master for the keys
    "database": READS + LISTS + REMOVALS + WRITES,
}
"""The fixture of each tier's place, and the tier's rules."""


def check(rule, place):
    with contextlib.ExitStack() as stack:

        def start(objects=None):
            place.fill(objects or {})
            tier = place.make()
            stack.callback(tier.close, HANG_S)
            tier.open()
            return tier

        rule(start)


@pytest.mark.parametrize(("case", "rule"), [(case, rule) for case, rules in CASES.items() for rule in rules])
def test_a_tier_keeps_the_rule(request, case, rule):
    check(rule, request.getfixturevalue(case))


@pytest.mark.parametrize("case", CASES)
def test_exactly_the_writable_tiers_get_the_rules_for_writes(request, case):
    def rule(start):
        assert start().is_writable == (set(WRITES) <= set(CASES[case]))

    check(rule, request.getfixturevalue(case))


def check_kinds(request, kinds):
    places = []
    for case in CASES:
        with contextlib.suppress(pytest.skip.Exception):  # a user without mounts still gets this check
            places.append(request.getfixturevalue(case))
    storages = [storage_of(place.settings) for place in places if place.settings]
    names = set()
    for number, kind in enumerate(kinds):
        tiers = [tier for one in storages if (tier := kind(one, join))]
        assert tiers, f"KINDS[{number}] has no case; add a fixture with its settings, and name that fixture in CASES"
        assert hasattr(storages[0].settings, tiers[0].setting)
        names.add(tiers[0].name)
    assert len(names) == len(kinds)


def test_each_kind_has_a_case_and_its_own_name(request):
    check_kinds(request, KINDS)


def test_a_kind_that_no_case_asks_for_is_noticed(request):
    with pytest.raises(AssertionError, match="has no case"):
        check_kinds(request, [*KINDS, lambda _settings, _join: None])


# -- wrong tiers ---------------------------------------------------------------


class SortsKeys(Database):
    def has_each(self, keys):
        return super().has_each(sorted(keys))


class MissIsEmpty(Database):
    def read_each(self, keys, rows):
        return [answer if isinstance(answer, int) else 0 for answer in super().read_each(keys, rows)]


class IgnoresPitch(Database):
    def read_each(self, keys, rows):
        return super().read_each(keys, rows._replace(pitch=rows.size))


class HidesLength(Database):
    def read_each(self, keys, rows):
        return [min(answer, rows.size) for answer in super().read_each(keys, rows)]


class NeverRemoves(Database):
    def remove(self, key):
        pass


class WritesWholeRows(Database):
    def write_new(self, objects, **options):
        return super().write_new([one._replace(size=len(one.row)) for one in objects], **options)


class DropsEmptyObjects(Database):
    def write_new(self, objects, **options):
        return super().write_new([one for one in objects if one.size], **options)


class ClearsByPattern(Database):
    def clear(self, selects):
        keys = self.keys(selects)
        with self._transaction() as database:
            return database.executemany("DELETE FROM objects WHERE key LIKE ?", zip(keys)).rowcount


class ClaimsALock(Database):
    def clearing(self):
        return contextlib.nullcontext(True)


WRONG = {
    SortsKeys: each_key_gets_its_answer_in_order,
    MissIsEmpty: each_key_gets_its_answer_in_order,
    IgnoresPitch: objects_of_any_size_arrive_in_their_rows,
    HidesLength: a_long_object_stays_in_its_row_and_never_looks_whole,
    NeverRemoves: a_removal_takes_only_its_object_and_may_be_repeated,
    WritesWholeRows: a_write_reaches_other_processes_and_names_the_new_objects,
    DropsEmptyObjects: an_empty_object_exists,
    ClearsByPattern: a_clear_takes_exactly_the_selected_keys,
    ClaimsALock: a_clear_that_claims_to_be_final_keeps_copies_out,
}


@pytest.mark.parametrize("kind", WRONG)
def test_a_wrong_tier_breaks_its_rule(database, kind):
    with pytest.raises(AssertionError):
        check(WRONG[kind], database._replace(make=partial(kind, database.make().place)))
