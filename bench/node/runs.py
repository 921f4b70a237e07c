"""Starts the process that measures, and collects its figures."""

import json
import os
import tempfile
from collections import defaultdict
from pathlib import Path

from bench.harness import Findings, Options, Row, Samples
from bench.node import lock_time
from bench.node.cases import PARTS
from harness.children import Event, run_child


def run(options: Options) -> Findings:
    groups: defaultdict[str, dict[Row, Samples]] = defaultdict(dict)

    def hear(event: Event) -> None:
        if "begins" in event:
            options.say(f"  {event['begins']}")
            return
        row = Row(f"node, {event['title']}: {event['name']}", event["unit"])
        groups[event["title"]].setdefault(row, Samples(row)).add(event["side"], event["value"])

    order = {"parts": options.only or PARTS, "rounds": options.repetitions(5, 1), "quick": options.quick}
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        if not (preload := lock_time.build(Path(folder))):
            options.say(f"  the rows on the interpreter lock are left out, because they need {lock_time.NEEDS}")
        variables = os.environ | preload | {"VLLM_HOST_IP": "127.0.0.1", "HF_HUB_OFFLINE": "1"}
        run_child("node", ["-m", "bench.node.worker", json.dumps(order)], variables, Path(folder, "log"), hear)
    return Findings([samples.measure() for rows in groups.values() for samples in rows.values()])
