"""A program for 0.4.0. It stays as it is: change kvledger if it fails.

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
from kvledger.protocol import Job, Kind, StepPlan, Use
from kvledger.scheduler.side import SchedulerSide
from kvledger.settings.config import load_settings
from kvledger.worker.fence import Fence
from tests.support.live import PROMPT, live_engine, on_embedded

compared = []


class OwnSide(SchedulerSide):
    """Names each argument that the connector gives, and overrides the method that this release has added."""

    def __init__(self, *, settings, plan, keys, ledger, lookups, may_save, decoded_only, recorder, clock, meter):
        given = {name: value for name, value in locals().items() if name not in ("self", "__class__")}
        super().__init__(**given)

    def compare_copies(self, samples):
        compared.append(samples)
        return super().compare_copies(samples)


class Connector(MooncakeLedgerConnector):
    parts = Parts(record_fence=lambda _: Fence(None), scheduler_side=OwnSide)


def kvledger(*words, **settings):
    variables = {f"KVLEDGER_{name.upper()}": value for name, value in settings.items()}
    return CliRunner().invoke(app, words, env=variables, catch_exceptions=False).stdout


def keep_json(folder, case, *options, **settings):
    printed = kvledger(*case.partition(",")[0].split()[1:], "--json", *options, **settings)
    (folder / f"{case}.json").write_text(printed)
    return json.loads(printed)


def serve_and_ask(folder, case, **more):
    settings = {"embedded_dir": str(folder / "store"), "global_segment_size": "32MiB", **more}
    store = ensure_local_store(load_settings(settings, os.environ))
    try:
        for hit in (0, 16):
            around = on_embedded(folder / "store", **more)
            with live_engine(store, connector=Connector, around=around, ranks=2, latent=True) as engine:
                assert engine.serve("a", PROMPT) == hit
                engine.assert_outputs()
        assert keep_json(folder, f"kvledger store show, {case}", **settings)["running"]
        assert keep_json(folder, f"kvledger keys, {case}", "--sample=2", **settings)["namespaces"]
        assert keep_json(folder, f"kvledger doctor, {case}", "--settings", **settings)["findings"]
    finally:
        store.stop()


def main(folder):
    job = Job(1, Kind.LOAD, 1, (1,), (b"1",), "", "a", (), frozenset(), False, b"h", b"b", (), False, frozenset({0}))
    use = Use("", (b"1",), (b"1",), ())
    assert (job.from_disk, use.from_disk) == ({0}, (b"1",))
    assert StepPlan("namespace", (job,), uses=(use,)).uses == (use,)
    disk, secret = str(folder / "disk"), str(folder / "secret")
    kvledger("secret", "new", secret)
    serve_and_ask(folder, "memory")
    serve_and_ask(folder, "folder", disk_dir=disk, disk_size="32MiB", secret_file=secret)
    assert compared
    no_store = {"embedded_dir": str(folder / "store")}
    assert not keep_json(folder, "kvledger store show, no store", **no_store)["running"]
    assert keep_json(folder, "kvledger keys, no store", "--disk-dir", disk, **no_store)["namespaces"]


if __name__ == "__main__":
    main(Path(sys.argv[1]))
