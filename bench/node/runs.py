"""`node`: Python's fixed costs at the token counts of a GPU node, which can be measured without a GPU.

Prompts have 131,072 tokens, and a simulated step takes 10 ms. kvledger takes the code path that it uses with a GPU,
including its fences. The sides of a row run one after the other, in a child process. `--only` chooses among these
parts:

- `transfers`: one rank saves and loads, with the eight load threads of a large host and `decline_slow_loads: false`.
  Objects and the limits of batches are shrunk by the same factor. For kvledger's hits, a sleep stands for the time of
  the real bytes. The model's thread calls PyTorch for 2 ms of each step. The time with the interpreter lock is that of
  all other threads, and measuring it needs gcc and Python's headers. Two cores overstate the pauses with eight threads.
- `turns`: a conversation has 25 turns of 1,024 tokens, alongside 16 decoding requests. A token adds 20 µs to its step.
  The eight ranks have two layers and share the scheduler's process, so their work delays the scheduler more than in a
  real engine.
- `copies`: 20 conversations stay in the local prefix cache, and take turns.
- `master`: a full master gets up to 10,000 puts a second.
"""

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
