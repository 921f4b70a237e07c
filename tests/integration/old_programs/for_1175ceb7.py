"""A program for 0.7.0. It stays as it is: change kvledger if it fails.

It writes what each command prints with `--json` into a file that is named after the case.
"""

import contextlib
import json
import os
import random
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

TEXT = random.Random(0).choices(range(100, 400), k=801)
PROMPTS = [[*TEXT[:200], 400 + number, *TEXT[201:]] for number in range(6)]
"""They differ only in token 200, like prompts with a timestamp."""
receipts = []


class OwnSide(SchedulerSide):
    """Overrides a method that this release has added."""

    def receipt(self, request):
        receipts.append(super().receipt(request))
        return receipts[-1]


class Connector(MooncakeLedgerConnector):
    parts = Parts(record_fence=lambda _: Fence(None), scheduler_side=OwnSide)


def keep_json(folder, case, *options):
    words = [*case.partition(",")[0].split()[1:], "--json", *options]
    variables = {"KVLEDGER_EMBEDDED_DIR": str(folder / "store"), "KVLEDGER_GLOBAL_SEGMENT_SIZE": "32MiB"}
    printed = CliRunner().invoke(app, words, env=variables, catch_exceptions=False).stdout
    (folder / f"{case}.json").write_text(printed)
    return json.loads(printed)


@contextlib.contextmanager
def local_store(folder):
    settings = {"embedded_dir": str(folder / "store"), "global_segment_size": "32MiB"}
    store = ensure_local_store(load_settings(settings, os.environ))
    try:
        yield store
    finally:
        store.stop()


def logging_engine(store, folder):
    around = on_embedded(folder / "store", record_dir=str(folder / "records"), hit_wait_s=0.5)
    sizes = {"num_blocks": 513, "max_model_len": 1024, "max_num_batched_tokens": 1024}
    return live_engine(store, connector=Connector, around=around, **sizes)


def plan_a_trace(folder):
    """Two prompts on two engines, with a pause that counts as an idle gap."""
    times = [*range(40), 9000]
    lines = [{"timestamp": at, "input_length": 1100, "output_length": 9, "hash_ids": [at % 2, 2, 3]} for at in times]
    trace = folder / "trace.jsonl"
    trace.write_text("\n".join(map(json.dumps, lines)))
    options = ["--model=moonshotai/Kimi-K3", "--kv-cache-dtype=fp8", "--time-unit=s", "--routing=random", "--engines=2"]
    sizes = ["--engine-cache=16GiB", "--memory=48GiB", "--disk=400GiB"]
    report = keep_json(folder, "kvledger plan, model", str(trace), *options, *sizes)
    assert (report["counted_seconds"], report["other_routing"]["routing"]) == (39, "session")


def main(folder):
    """An engine logs prompts that change at one token, and a second engine gives a receipt for a hit."""
    with local_store(folder) as store:
        with logging_engine(store, folder) as engine:
            for number, prompt in enumerate(PROMPTS):
                engine.serve(str(number), prompt)
        with logging_engine(store, folder) as engine:
            assert engine.serve_with("hit", PROMPTS[0], options={"receipt": True}) == 800
            engine.assert_outputs()
        wanted = {"tokens": 801, "from_vllm": 0, "from_store": 800, "from_other_connector": 0, "computed": 1}
        wanted |= {"from_memory": 800, "from_disk": 0, "reason": "full_hit"}
        assert wanted.items() <= receipts[-1]["kvledger_receipt"].items()
        assert keep_json(folder, "kvledger store show, receipts")["running"]
        assert keep_json(folder, "kvledger keys, receipts", "--sample=2")["namespaces"]
        assert keep_json(folder, "kvledger doctor, receipts", "--settings")["well"]
    report = keep_json(folder, "kvledger explain, tenants", str(folder / "records"), "--by-tenant")
    assert (report["requests"], report["computed_tokens"], len(report["tenants"])) == (7, 801 + 5 * 601 + 1, 1)
    assert (report["verdict"]["cause"], report["verdict"]["position"]) == ("changed", 200)
    assert keep_json(folder, "kvledger plan, keyed records", str(folder / "records"))["warnings"] == []
    plan_a_trace(folder)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
