"""Engines on a read-only mount of a folder that another engine has filled."""

import logging
import os
import subprocess

import pytest

from kvledger_conformance.engine.compat import STATE
from tests.support.fleets import ALL_HIT, BLOCKS, NO_HIT, faults_of, keys_in, random_prompt, serve_all
from tests.support.volumes import read_only_view


@pytest.fixture
def view(folder, tmp_path):
    folder.root.mkdir()
    with read_only_view(folder.root, tmp_path / "view") as root:
        yield str(root)


def fill(engines, folder, **facts):
    writer = engines(disk_dir=str(folder.root), num_blocks=257, **facts)
    assert serve_all(writer) == NO_HIT
    writer.forget_objects()
    return writer


@pytest.mark.parametrize(
    ("facts", "role"),
    [({"ranks": 2}, "kv_both"), ({"windows": (None, 6, STATE)}, "kv_both"), ({}, "kv_consumer")],
    ids=["two ranks", "window and state", "consumer"],
)
def test_hits_reach_the_memory_and_the_log_asks_for_nothing(engines, folder, view, caplog, facts, role):
    fill(engines, folder, **facts)
    caplog.set_level("INFO", "kvledger")
    reader = engines(disk_dir=view, num_blocks=257, role=role, **facts)
    assert serve_all(reader) == ALL_HIT
    assert serve_all(reader, [random_prompt(99)]) == [0]
    assert serve_all(engines(num_blocks=257, **facts)) == ALL_HIT
    assert faults_of(reader) == {}
    assert caplog.text.count(f"{view} is read-only") == 1
    assert {record.levelno for record in caplog.records if view in record.message} == {logging.INFO}


def test_a_damaged_file_costs_one_computation(engines, folder, view):
    second_block = fill(engines, folder).requests["r0"].block_hashes[1].hex()
    (key,) = [key for key in keys_in(folder) if key.endswith(second_block)]
    os.truncate(folder.path(key), 10)
    reader = engines(disk_dir=view, num_blocks=257)
    first, *others = serve_all(reader)
    assert (first < ALL_HIT[0], others) == (True, ALL_HIT[1:])
    assert serve_all(reader) == ALL_HIT
    assert faults_of(reader).keys() == {"read_file wrong checksum", "remove_file EROFS"}
    reader.assert_right()


def test_a_folder_that_becomes_writable_gets_files_without_a_restart(engines, folder, view):
    fill(engines, folder)
    before = keys_in(folder)
    reader = engines(disk_dir=view, num_blocks=257)
    subprocess.run(["mount", "-o", "remount,bind,rw", view], check=True)
    for seed in (98, 99):
        serve_all(reader, [random_prompt(seed)])
    assert len(keys_in(folder) - before) >= BLOCKS
