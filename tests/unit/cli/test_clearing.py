"""What `kvledger clear` costs. `tests/integration/test_cli_files.py` tests what it says."""

import contextlib
from unittest import mock

import pytest

from harness.memory_store import MemoryStore
from kvledger.cli import stored
from kvledger.keys import FORMATS
from kvledger.tiers.disk import layout
from tests.support.tiers import KEYS, Tiers

OURS = [f"{start}@{KEYS.namespace}@r0@g0@01" for start in FORMATS]
OTHERS = [f"{start}@{KEYS.namespace}2@r0@g0@01" for start in FORMATS]


def spy(owner, name):
    return mock.patch.object(owner, name, wraps=getattr(owner, name))


@pytest.mark.parametrize(("force", "disk_scans"), [(True, 1), (False, 2)])
def test_one_pass_removes_every_format_and_no_other_namespaces_key_is_parsed(tmp_path, force, disk_scans):
    """Without --force, the command first counts the files."""
    client = MemoryStore(dict.fromkeys(OURS + OTHERS, b"kv"))
    with contextlib.ExitStack() as exits:
        tiers = Tiers(tmp_path, client.objects, client, exits)
        for key in client.objects:
            tiers.folder.write(key, memoryview(b"kv"), 2)
        removals = exits.enter_context(spy(client, "remove_matching"))
        parsed = exits.enter_context(spy(stored, "parse_key"))
        subfolders = exits.enter_context(spy(layout, "files_in"))
        assert tiers.clear(force=force)
        assert (removals.call_count, subfolders.call_count) == (1, disk_scans * layout.SUBFOLDERS)
        assert {call.args[0] for call in parsed.call_args_list} <= set(OURS)
        assert set(client.objects) == {entry.key for entry in tiers.folder.entries()} == set(OTHERS)
