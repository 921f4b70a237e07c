"""A program for 0.6.0. It stays as it is: change kvledger if it fails.

It writes what each command prints with `--json` into a file that is named after the case.
"""

import json
import os
import sys
from pathlib import Path

from typer.testing import CliRunner

from kvledger.assembly import Parts
from kvledger.cli.app import app
from kvledger.connector import MooncakeLedgerConnector
from kvledger.local_store.attachment import ensure_local_store
from kvledger.scheduler.side import SchedulerSide
from kvledger.settings.loading import load_settings
from kvledger.worker.fence import Fence
from tests.support.live import live_engine, on_embedded

PROMPT = list(range(100, 117))
directories = []


class OwnSide(SchedulerSide):
    """Overrides the method that this release has added."""

    def record_requests(self, directory, read_space):
        directories.append(directory)
        super().record_requests(directory, read_space)


class Connector(MooncakeLedgerConnector):
    parts = Parts(record_fence=lambda _: Fence(None), scheduler_side=OwnSide)


def keep_json(folder, case, *options, **settings):
    variables = {f"DEFAULT_KVLEDGER_{name.upper()}": value for name, value in settings.items()}
    variables["KVLEDGER_EMBEDDED_DIR"] = str(folder / "store")
    words = [*case.partition(",")[0].split()[1:], "--json", *options]
    printed = CliRunner().invoke(app, words, env=variables, catch_exceptions=False).stdout
    (folder / f"{case}.json").write_text(printed)
    return json.loads(printed)


def plan_a_trace(folder):
    """The trace has further fields, as a gateway's log has."""
    line = {"input_length": 1100, "output_length": 9, "hash_ids": [1, 2, 3], "key": 17, "prefill": 0.25, "delay": -1}
    trace = folder / "trace.json"
    trace.write_text(json.dumps([line | {"timestamp": at} for at in (0, 60_000)]))
    report = keep_json(folder, "kvledger plan, trace", str(trace), "--token-size=1KiB", "--sizes=1GiB")
    assert (report["seconds"], report["sizes"][0]["memory_hit_rate"]) == (60, 1024 / 2200)


def main(folder):
    """Two engines inherit the local store's disk tier, and record their requests and events."""
    settings = {"global_segment_size": "32MiB", "disk_dir": str(folder / "disk"), "disk_size": "64MiB"}
    store = ensure_local_store(load_settings({"embedded_dir": str(folder / "store"), **settings}, os.environ))
    try:
        for hit in (0, 16):
            around = on_embedded(folder / "store", record_dir=str(folder / "records"), trace_dir=str(folder / "events"))
            with live_engine(store, connector=Connector, around=around) as engine:
                assert engine.serve("a", PROMPT) == hit
                engine.assert_outputs()
                engine.await_files()
        assert len(directories) == 2
        assert keep_json(folder, "kvledger store show, records", **settings)["folders"]
        (namespace,) = keep_json(folder, "kvledger keys, records", "--sample=2", **settings)["namespaces"]
        assert namespace["files"] == 4
        assert keep_json(folder, "kvledger doctor, records", "--settings", **settings)["findings"]
    finally:
        store.stop()
    report = keep_json(folder, "kvledger plan, records", str(folder / "records"), "--disk=64MiB", "--sizes=1MiB")
    assert (report["engines"], report["today"]["hit_rate"]) == (2, 16 / 34)
    plan_a_trace(folder)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
