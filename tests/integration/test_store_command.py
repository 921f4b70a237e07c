"""`kvledger store show`, `stop` and `resize` on a store that an engine has started."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from kvledger.cli.app import app
from kvledger.local_store.attachment import running_local_store
from tests.support.limits import HANG_S
from tests.support.processes import wait_until

MIB = 1 << 20
Command = Callable[..., Result]


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Command:
    """Run a sub-command where the settings name a folder of this test."""
    for name in [n for n in os.environ if n.startswith(("KVLEDGER_", "MOONCAKE_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("KVLEDGER_EMBEDDED_DIR", str(tmp_path))

    def run(*arguments: str, **options: Any) -> Result:
        return CliRunner().invoke(app, ["store", *arguments], **options)

    return run


def shown(store: Command) -> dict[str, Any]:
    values: dict[str, Any] = json.loads(store("show", "--json").stdout)
    return values


def test_where_none_runs_show_and_resize_say_so_and_stop_is_content(store: Command) -> None:
    assert (store("show").exit_code, store("show", "--json").exit_code, store("resize", "1GiB").exit_code) == (1, 1, 1)
    assert shown(store) == {"running": False}
    assert store("stop").exit_code == 0


def test_show_describes_a_store_in_use_and_stop_ends_it(store: Command, tmp_path: Path) -> None:
    with running_local_store(tmp_path, 16 * MIB, linger_s=1800) as running:
        values = shown(store)
        assert values.pop("stays_s") == 1800
        assert values == {
            "running": True,
            "address": running.master_address,
            "metrics_port": running.metrics_port,
            "memory_bytes": 16 * MIB,
            "used_bytes": 0,
            "disk": None,
            "disk_bytes": None,
            "disk_used_bytes": 0,
            "disk_problem": None,
            "folders": [],
            "ssd_tier": False,
            "scanning": False,
            "owners": 1,
            "processes": [os.getpid()],
            "log": str(tmp_path / "daemon.log"),
        }
        text = store("show").stdout
        for fact in (running.master_address, "16 MiB", str(os.getpid()), "30 min", str(tmp_path / "daemon.log")):
            assert fact in text

        assert store("stop").exit_code == 0
        assert running.wait_ended(HANG_S)
        assert shown(store) == {"running": False}


def test_status_is_show(store: Command, tmp_path: Path) -> None:
    with running_local_store(tmp_path, 16 * MIB):
        assert json.loads(store("status", "--json").stdout) == shown(store)


@pytest.mark.parametrize("is_used", [True, False])
def test_stop_names_those_who_still_use_the_store_and_asks_nothing(
    store: Command, tmp_path: Path, is_used: bool
) -> None:
    with running_local_store(tmp_path, 16 * MIB, linger_s=1800) as running:
        if not is_used:
            running.release()
            wait_until(lambda: not shown(store)["processes"])
        stopped = store("stop", input="")
        assert (stopped.exit_code, shown(store)) == (0, {"running": False})
    first, *more = stopped.stdout.splitlines()
    assert first == f"the store at {running.master_address} has ended"
    assert more[:1] == [f"1 process was still using it ({os.getpid()})"] * is_used
    assert ("will start a new store" in stopped.stdout) == is_used


def test_resize_asks_before_it_empties_the_store_and_refuses_what_cannot_be(store: Command, tmp_path: Path) -> None:
    with running_local_store(tmp_path, 16 * MIB):
        assert store("resize", "64MiB").exit_code == 0
        assert store("resize", "32MiB", input="n\n").exit_code == 1
        assert shown(store)["memory_bytes"] == 64 * MIB
        assert store("resize", "32MiB", input="y\n").exit_code == 0
        assert store("resize", "16MiB", "--yes").exit_code == 0
        assert shown(store)["memory_bytes"] == 16 * MIB
        for size in ("0", "much", "1000TiB"):
            refused = store("resize", size)
            assert (refused.exit_code, shown(store)["memory_bytes"]) == (1, 16 * MIB)
            assert "global_segment_size" in refused.output


def test_the_store_of_a_master_that_others_run_is_not_touched(store: Command) -> None:
    refused = store("stop", env={"MOONCAKE_MASTER": "127.0.0.1:1"})
    assert refused.exit_code == 1
    assert "MOONCAKE_MASTER" in refused.output


def test_an_option_at_the_wrong_place_is_not_ignored(store: Command) -> None:
    assert store("--kv-transfer-config", "{}", "show").exit_code == 2
