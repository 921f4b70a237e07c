"""The stores of the benchmarks: the master of each side, and the client that notes what was stored."""

import importlib
import re
import subprocess
from pathlib import Path

import pytest

from bench.connectors import by_default, remote
from bench.harness import IN_TREE
from bench.stores import counted, installed
from kvledger.mooncake.host.installed import master_binary

pytestmark = [pytest.mark.mooncake_interface, pytest.mark.covers("bench/")]


class Real:
    """The calls of Mooncake's client that matter here."""

    def batch_is_exist(self, keys: list[str]) -> list[int]:
        return [1] * len(keys)

    def batch_put_from(self, keys: list[str], addresses: list[int], sizes: list[int]) -> list[int]:
        return [0 if key != "refused" else -200 for key in keys]


def test_what_was_stored_is_noted_and_nothing_else() -> None:
    stored: set[str] = set()
    with installed(counted(Real, stored)):
        client = importlib.import_module("mooncake.store").MooncakeDistributedStore()
    assert client.batch_put_from(["a", "refused"], [1, 2], [3, 4]) == [0, -200]
    assert client.batch_is_exist(["b"]) == [1]
    assert stored == {"a"}


@pytest.mark.parametrize("deploy", [by_default, remote])
def test_the_master_of_the_in_tree_connector_evicts_as_by_mooncakes_defaults(deploy) -> None:
    usage = subprocess.run([master_binary(), "--help"], capture_output=True, text=True, check=False, timeout=60).stdout
    defaults = dict(re.findall(r" -(eviction_\w*ratio) .*?default: ([\d.]+)", usage, re.DOTALL))
    with deploy(IN_TREE) as store:
        given = dict(re.findall(r"--(eviction_\w+)=([\d.]+)", Path(f"/proc/{store.pids[0]}/cmdline").read_text()))
    assert len(defaults) == 2
    assert {flag: float(given[flag]) for flag in defaults} == {flag: float(text) for flag, text in defaults.items()}
