"""Prefill and decode in two engines on this host: `./dev demo --prefill-decode`.

Both run vLLM's MultiConnector over two connectors. The first hands the KV of a prompt from the engine that computes it to
the one that answers. The second, kvledger, keeps it for prompts that begin alike. On GPUs the first is MooncakeConnector;
that needs an accelerator, and of the connectors in vLLM 0.32 only ExampleConnector, which hands over files, works on CPUs.
"""

import contextlib
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from harness.command import say
from harness.prompts import TEXTS
from harness.serving import Served, ledger, serving
from kvledger.local_store.attachment import running_local_store

DOCUMENT = TEXTS / "declaration.txt"
QUESTIONS = ("In short, this text is about", "Its most important word is", "It was written by")
ANSWER_TOKENS = 16
FROM_CONNECTORS = "vllm:external_prefix_cache_hits_total"


def beside(first: Mapping[str, Any], second: Mapping[str, Any], role: str) -> dict[str, Any]:
    """What a user writes after `--kv-transfer-config`. Core reads the policy here, and not in the children."""
    return {
        "kv_connector": "MultiConnector",
        "kv_role": role,
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"connectors": [first, second]},
    }


def given(engine: Served) -> int:
    """Tokens of prompts that the engine's connectors have loaded so far."""
    return int(sum(engine.scrape()[FROM_CONNECTORS].values()))


class Pair:
    """A prefill engine, a decode engine, and the folder through which one hands KV to the other."""

    def __init__(self, prefill: Served, decode: Served, handed: Path) -> None:
        self._prefill = prefill
        self._decode = decode
        self._handed = handed

    def answer(self, prompt: str) -> tuple[str, int, int]:
        """As a proxy does it: the answer, the tokens that the prefill engine had from the store, and those that the decode
        engine had from the prefill engine."""
        before = given(self._prefill), given(self._decode)
        self._prefill.complete(prompt, max_tokens=1)
        answer = self._decode.complete(prompt, ANSWER_TOKENS)
        return answer, given(self._prefill) - before[0], given(self._decode) - before[1]

    def forget(self) -> None:
        """As if other prompts had taken all blocks of both engines."""
        self._prefill.forget()
        self._decode.forget()

    def computed(self, prompt: str) -> str:
        """The answer of one engine that is given nothing."""
        shutil.rmtree(self._handed)
        self.forget()
        return self._prefill.complete(prompt, ANSWER_TOKENS, kv_transfer_params={"kvledger": {"load": False}})


@contextlib.contextmanager
def running(folder: Path) -> Iterator[Pair]:
    """The two engines on a store of their own."""
    handed = folder / "handed"
    files = {
        "kv_connector": "ExampleConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"shared_storage_path": str(handed)},
    }
    with contextlib.ExitStack() as stack:
        address = stack.enter_context(running_local_store(folder / "store", 1 << 30)).master_address
        engines = []
        for name, role, ours in (("prefill", "kv_producer", "kv_both"), ("decode", "kv_consumer", "kv_consumer")):
            say(f"starting the {name} engine")
            (folder / name).mkdir()
            engines.append(stack.enter_context(serving(folder / name, beside(files, ledger(address, ours), role))))
        prefill, decode = engines
        yield Pair(prefill, decode, handed)


def run(folder: Path) -> bool:
    """Ask all questions, tell what each engine was given, and whether all is as it should be."""
    prompts = [f"{DOCUMENT.read_text()[:2000]}\n\n{question}" for question in QUESTIONS]
    answers = []
    with running(folder) as pair:
        for prompt in prompts:
            answer, stored, handed = pair.answer(prompt)
            say(f"prefill: {stored:4} tokens from the store   decode: {handed:4} tokens handed over   {answer!r}")
            answers.append((answer, stored > 0, handed > 0))
            pair.forget()
        right = [pair.computed(prompt) for prompt in prompts]
    good = answers == [(answer, i > 0, True) for i, answer in enumerate(right)]  # the first prompt is in no store yet
    say("all of it holds" if good else f"something is wrong: without connectors the answers are {right}")
    return good
