"""`./dev demo --upgrade`: hits survive an upgrade of the store, and a kept prefix survives a flood of other prompts."""

import contextlib
import json
import math
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from demo.prefill_decode import DOCUMENT, given
from harness.cluster import running_cluster, used_bytes
from harness.command import say
from harness.plan import BLOCK_SIZE
from harness.serving import NAME, Served, free_port, ledger, running
from kvledger.mooncake.master_http import list_keys

HIT_TOKENS = 4 * BLOCK_SIZE
OLD_BYTES = 512 << 20
NEW_PROMPTS = 6
"""The new store has space for so many prompts, so that a short flood fills it."""
SMALLEST_STORE = 16 << 20
TOOL_S = 12.0
"""Longer than Mooncake's lease of 10 s, which protects every object after a read."""
STORED_TIMEOUT_S = 60.0


class Story:
    """Sends prompts, prints the hits, and compares each answer with the answer that vLLM computed first."""

    def __init__(self) -> None:
        self.holds = True
        self._answers: dict[str, str] = {}

    def ask(self, engine: Served, title: str, what: str, *, hit: bool, **options: Any) -> None:
        engine.forget()
        before = given(engine)
        answer = engine.complete(prompt(engine, title), 8, kv_transfer_params={"kvledger": options})
        tokens = given(engine) - before
        right = tokens == (HIT_TOKENS if hit else 0) and answer == self._answers.setdefault(title, answer)
        self.holds &= right
        say(f"{'ok   ' if right else 'wrong'} {what:42} {tokens:4} tokens from the store   {answer!r}")


def prompt(engine: Served, title: str) -> list[int]:
    """Prompts with different titles share no block. The prompts A to D also end differently."""
    text = f"{title}\n\n{DOCUMENT.read_text()[ord(title[0]) % 4 * 150 :]}"
    return list(json.loads(engine.call("/tokenize", {"model": NAME, "prompt": text}))["tokens"][: HIT_TOKENS + 1])


@contextlib.contextmanager
def engine_on(masters: str, model: Path, log: Path) -> Iterator[Served]:
    say(f'starting an engine with master_server_address = "{masters}"')
    port, config = free_port(), ledger(masters)
    command = [sys.executable, "-m", "kvledger", "serve", str(model), "--host", "127.0.0.1", "--port", str(port)]
    command += ["--served-model-name", NAME, "--dtype", "float32", "--enforce-eager", "--block-size", str(BLOCK_SIZE)]
    command += [
        "--max-model-len",
        "1024",
        "--num-gpu-blocks-override",
        "64",
        "--kv-transfer-config",
        json.dumps(config),
    ]
    with running(
        command, port, log, HF_HUB_OFFLINE="1", VLLM_HOST_IP="127.0.0.1", VLLM_CPU_KVCACHE_SPACE="1"
    ) as engine:
        yield engine


def await_prompts(metrics_port: int, count: int) -> None:
    """Engines save in the background. Raises TimeoutError."""
    deadline = time.monotonic() + STORED_TIMEOUT_S
    while len(list_keys(metrics_port)) < count * HIT_TOKENS // BLOCK_SIZE:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the store did not get {count} prompts within {STORED_TIMEOUT_S:g} s")
        time.sleep(0.1)


def run(folder: Path, model: Path) -> bool:
    """Whether all of it holds."""
    story = Story()
    for name in ("old", "new"):
        (folder / name).mkdir()
    with contextlib.ExitStack() as stack:
        old = stack.enter_context(running_cluster(folder / "old", OLD_BYTES))
        with engine_on(old.master_address, model, folder / "old" / "server.log") as engine:
            story.ask(engine, "A", "prompt A fills the old store", hit=False)
            story.ask(engine, "B", "prompt B fills the old store", hit=False)
            await_prompts(old.metrics_port, 2)
        prompt_bytes = used_bytes(old.metrics_port) // 2
        new_bytes = max(NEW_PROMPTS * prompt_bytes, SMALLEST_STORE)
        new = stack.enter_context(running_cluster(folder / "new", new_bytes))
        both = f"{old.master_address} to {new.master_address}"
        engine = stack.enter_context(engine_on(both, model, folder / "new" / "server.log"))
        story.ask(engine, "A", "prompt A, while the new store is empty", hit=True)
        await_prompts(new.metrics_port, 1)
        say("killing the old store")
        old.close()
        story.ask(engine, "A", "prompt A has moved to the new store", hit=True)
        story.ask(engine, "B", "prompt B was not used, and has not moved", hit=False)
        _flood(story, engine, math.ceil(2 * new_bytes / prompt_bytes))
    say("all of it holds" if story.holds else "something is wrong: see above")
    return story.holds


def _flood(story: Story, engine: Served, prompts: int) -> None:
    story.ask(engine, "C", 'prompt C with "keep": "10m"', hit=False, keep="10m")
    story.ask(engine, "D", "prompt D without it", hit=False)
    story.ask(engine, "D", "prompt D before the flood", hit=True)
    say(f"a tool runs for {TOOL_S:g} s; then {prompts} other prompts fill the store twice")
    time.sleep(TOOL_S)
    for number in range(prompts):
        engine.complete(prompt(engine, str(number)), 1)
    story.ask(engine, "C", "prompt C was kept", hit=True)
    story.ask(engine, "D", "prompt D was evicted", hit=False)
