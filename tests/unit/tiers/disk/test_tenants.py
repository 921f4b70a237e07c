"""What a named tenant sees of a folder that earlier releases and the default tenant use, too."""

import os
from pathlib import Path

import pytest

from kvledger.cli.stored_files import Files
from kvledger.keys import DEFAULT_TENANT, KeySpace, log_seed_key, tenant_tag
from kvledger.tiers.disk.tenants import as_seen_by
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Rows, Stored

OLD, NEW = KeySpace(namespace="n", cache_prefix="p").object_keys(shard=0, names=[b"old", b"new"])


def write(folder, *keys, size=2):
    folder.write_new([Stored(key, memoryview(bytes(size)), size) for key in keys])


@pytest.fixture
def default(tmp_path):
    folder = DiskTier(tmp_path, 4 << 20)
    folder.open()
    folder.write(OLD, memoryview(b"kv"), 2)  # like an earlier release, this makes no list
    return folder


@pytest.fixture
def named(default):
    folder = as_seen_by("a", DiskTier(default.root))
    folder.open()
    return folder


def test_a_tenant_reads_earlier_files_but_no_later_file_of_the_default_tenant(default, named):
    assert named.has_each([OLD, NEW]) == [True, False]
    write(default, NEW)
    assert (named.has_each([OLD, NEW]), default.has_each([OLD, NEW])) == ([True, False], [True, True])
    old, new = named.read_each([OLD, NEW], Rows.new(2, 2))
    assert (old, type(new)) == (2, FileNotFoundError)
    assert [entry.key for entry in named.entries()] == [OLD]


def test_a_tenant_neither_marks_nor_removes_a_file_of_the_default_tenant(default, named):
    write(default, NEW)
    before = os.stat(default.path(NEW))
    assert (named.touch_each([NEW], [1]), named.demote([NEW]), named.remove(NEW)) == ([False], 0, False)
    assert named.clear("kvl") == 1
    assert os.stat(default.path(NEW)).st_mtime_ns == before.st_mtime_ns


@pytest.mark.parametrize("is_evicted", [False, True])
def test_a_cleared_name_is_no_longer_shared(default, named, is_evicted):
    write(default, NEW)
    assert named.has_each([OLD]) == [True]
    if is_evicted:
        assert [default.remove(OLD), default.remove(NEW)] == [True, True]
    files = Files([default.root], missing=[], others=[], tenant_id=DEFAULT_TENANT)
    with files.clearing():
        files.remove("p@n")
    write(default, OLD)
    assert named.has_each([OLD]) == [False]


def test_the_second_writer_of_the_list_keeps_the_first_list(default, named, monkeypatch):
    scan = default._tenantless_files

    def scan_after_another_writer():
        write(DiskTier(default.root), NEW)
        return scan()

    monkeypatch.setattr(default, "_tenantless_files", scan_after_another_writer)
    write(default, NEW[:-2])
    assert named.has_each([OLD, NEW]) == [True, False]


def test_all_tenants_share_the_seed_of_the_records(default, named):
    write(default, NEW, seed := log_seed_key("a"))
    assert named.has_each([seed]) == [True]


def test_the_limit_covers_all_tenants_whatever_their_names_are(default):
    names = ["a/b", "..", "../../x", "a@r0@g0@00", "é" * 5000]
    for name in names:
        keys = KeySpace(namespace="n", tenant=tenant_tag(name)).object_keys(
            shard=0, names=[b"%d" % n for n in range(20)]
        )
        write(as_seen_by(name, DiskTier(default.root)), *keys, size=64 << 10)
    files = list(default.root.rglob("kvl2@*"))
    assert {path.parent.parent for path in files} == {Path(default._top)}
    assert 2 << 20 < sum(path.stat().st_size for path in files) <= 4 << 20
    assert len(set(map(tenant_tag, names))) == len(names)
