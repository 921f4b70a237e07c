"""Reads the commands of docs/guides/routers.md, makes their engines small, and reads the servers' logs and hits."""

import re
import shlex
import sys
from typing import Any

from harness.plan import ONE_THREAD_PER_RANK
from harness.serving import NAME, Served
from kvledger.observe import metrics
from tests.support.demos import ROOT

BLOCK = 32
KVLEDGER = [sys.executable, "-m", "kvledger"]
SMALL = f"""--served-model-name={NAME} --dtype=float32 --enforce-eager --max-model-len=1024
    --kv-cache-memory-bytes=100000000 --num-gpu-blocks-override=40""".split()
VARIABLES = ONE_THREAD_PER_RANK | {
    "HF_HUB_OFFLINE": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "UCX_NET_DEVICES": "lo",
    "KVLEDGER_GLOBAL_SEGMENT_SIZE": "128MiB",
}


def commands(heading: str) -> list[str]:
    """The indented paragraphs in a section of docs/guides/routers.md."""
    text = (ROOT / "docs/guides/routers.md").read_text(encoding="utf-8").partition(heading)[2].partition("\n## ")[0]
    return [block.replace("\\\n", "") for block in re.findall(r"(?:^    .*\n)+", text, re.MULTILINE)]


def typed(command: str, changes: dict[str, Any]) -> tuple[dict[str, str], list[str]]:
    """The variables before the program, and the program's arguments."""
    words = shlex.split(re.sub("|".join(map(re.escape, changes)), lambda found: str(changes[found[0]]), command))
    program = next(number for number, word in enumerate(words) if "=" not in word)
    return dict(word.split("=") for word in words[:program]), words[program + 1 :]


def log_of(server: Served) -> str:
    return re.sub(r"\x1b\[[\d;]*m", "", server.log.read_text(errors="replace"))


def total(engine: Served, name: str, label: str | None = None) -> float:
    samples = engine.scrape().get(name, {})
    return sum(value for labels, value in samples.items() if label is None or label in dict(labels).values())


def from_store(engine: Served) -> float:
    return total(engine, metrics.HIT_TOKENS.full_name, metrics.MEMORY)
