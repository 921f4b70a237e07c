"""A program for 0.5.0. It stays as it is: change kvledger if it fails.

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
from kvledger_conformance.engine.compat import STATE
from tests.support.live import live_engine, on_embedded

SHARED = list(range(100, 112))
readers = []


class OwnSide(SchedulerSide):
    """Overrides the method that this release has added."""

    def hear_of_space(self, read_space):
        readers.append(read_space)
        super().hear_of_space(read_space)


class Connector(MooncakeLedgerConnector):
    parts = Parts(record_fence=lambda _: Fence(None), scheduler_side=OwnSide)


def keep_json(folder, case, *options, **settings):
    variables = {f"KVLEDGER_{name.upper()}": value for name, value in settings.items()}
    words = [*case.partition(",")[0].split()[1:], "--json", *options]
    printed = CliRunner().invoke(app, words, env=variables, catch_exceptions=False).stdout
    (folder / f"{case}.json").write_text(printed)
    return json.loads(printed)


def main(folder):
    """The second prompt of a recurrent model hits the prefix that the first prompt has named as shared."""
    disk = {"disk_dir": str(folder / "disk"), "disk_size": "32MiB"}
    settings = {"embedded_dir": str(folder / "store"), "global_segment_size": "32MiB", **disk}
    store = ensure_local_store(load_settings(settings, os.environ))
    try:
        for question, hit in ((200, 0), (300, len(SHARED))):
            around = on_embedded(folder / "store", start_without_store=True, **disk)
            with live_engine(store, connector=Connector, around=around, windows=(STATE, None)) as engine:
                prompt = [*SHARED, *range(question, question + 9)]
                assert engine.serve_with("a", prompt, options={"shared_prefix_tokens": len(SHARED)}) == hit
                engine.assert_outputs()
        assert readers
        assert keep_json(folder, "kvledger store show, states", **settings)["folders"]
        assert keep_json(folder, "kvledger keys, states", "--sample=2", **settings)["namespaces"]
        assert keep_json(folder, "kvledger doctor, states", "--settings", **settings)["findings"]
    finally:
        store.stop()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
