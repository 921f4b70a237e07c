"""The test's side of the engines: replicas on one store, and a reference without a connector."""

import contextlib
import json
import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from harness.children import running_module
from harness.serving import START_TIMEOUT_S
from kvledger.local_store.attachment import running_local_store
from tests.real.e2e.rl.weights import BLOCK, Run
from tests.support.limits import HANG_S
from tests.support.processes import environment, wait_until

ARGUMENTS = {
    "dtype": "float32",
    "block_size": BLOCK,
    "max_num_seqs": 4,
    "max_num_batched_tokens": 512,
    "kv_cache_memory_bytes": 32 << 20,
    "enforce_eager": True,
    "skip_tokenizer_init": True,
    "worker_cls": "tests.real.e2e.rl.ranks.SleepingWorker",
    "worker_extension_cls": "tests.real.e2e.rl.ranks.Trainer",
}
VARIABLES = {
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    # A tiny model computes faster than it loads.
    "KVLEDGER_DECLINE_SLOW_LOADS": "false",
    "KVLEDGER_STAGING_BYTES": "64MiB",  # many engines run at once
}
NEW_TOKENS = 4
ENDLESS = 7000
"""A request for so many tokens outlasts an update."""
TOLERANCE = 0.0002
"""Of a log probability. Rounding depends on how many tokens a step computes."""


class Call(NamedTuple):
    """A method of vLLM's `AsyncLLM` or of the harness's `AsyncEngine`, and its arguments."""

    name: str
    options: dict[str, Any]


def call(name: str, **options: Any) -> Call:
    return Call(name, options)


def in_ranks(method: str, *arguments: Any) -> Call:
    return call("collective_rpc", method=method, args=arguments)


@dataclass(frozen=True)
class Answer:
    tokens: list[int]
    logprobs: list[float]
    hit: int

    def equal(self, other: "Answer") -> bool:
        return self.tokens == other.tokens and self.logprobs == pytest.approx(other.logprobs, abs=TOLERANCE)


class Engine(contextlib.ExitStack):
    """A process of `harness.async_engine`."""

    def __init__(self, arguments: dict[str, Any], variables: dict[str, str], log: Path) -> None:
        super().__init__()
        self.log = log
        self._arguments = arguments
        self._variables = environment(**variables)
        self.restart()

    def restart(self) -> None:
        self.close()
        child = running_module("harness.async_engine", self._arguments, self.log.with_suffix(""), self._variables)
        self._child = self.enter_context(child)
        self._child.call("has_work", {}, START_TIMEOUT_S)

    def do(self, name: str, **options: Any) -> Any:
        return self._child.call(name, options, HANG_S)

    def send(self, prompt: list[int], tokens: int = NEW_TOKENS, **fields: Any) -> str:
        return self.do("send", prompt=prompt, tokens=tokens, **fields)

    def answer(self, request: str, tokens: int = NEW_TOKENS) -> Answer:
        return Answer(**self.do("answer", request=request, tokens=tokens))

    def await_saves(self) -> None:
        wait_until(lambda: not self.do("has_work"))

    def ask(self, prompt: list[int], **fields: Any) -> Answer:
        answer = self.answer(self.send(prompt, **fields))
        self.await_saves()
        return answer

    def compute(self, prompt: list[int], **fields: Any) -> Answer:
        """The answer without a hit in any cache."""
        return self.ask(prompt, **fields | {"salt": uuid.uuid4().hex})

    def gauge(self, name: str) -> float:
        ((_, value),) = self.do("samples", metric=f"vllm:kvledger_{name}")
        return value

    def faults(self, name: str) -> float:
        samples = self.do("samples", metric="vllm:kvledger_faults_total")
        return sum(value for labels, value in samples if labels["fault"] == name)

    def key_prefix(self) -> str:
        (prefix,) = (labels["key_prefix"] for labels, value in self.do("samples", metric="vllm:kvledger_info") if value)
        return prefix


def replay(calls: Iterable[Call], *engines: Engine) -> None:
    for name, options in calls:
        for engine in engines:
            engine.do(name, **options)


def assert_right(answer: Answer, expected: Answer) -> None:
    assert answer.equal(expected), f"wrong answer: {answer} instead of {expected}"


def hits(reference: Engine, replicas: Iterable[Engine], prompt: list[int], **fields: Any) -> list[int]:
    """The tokens that the replicas hit, one after the other. Each replica must answer what the reference computes."""
    expected = reference.compute(prompt, **fields)
    answers = [replica.ask(prompt, **fields) for replica in replicas]
    for answer in answers:
        assert_right(answer, expected)
    return [answer.hit for answer in answers]


class Site(contextlib.ExitStack):
    """A checkpoint and a store. The engines end with the site at the latest."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._engines: dict[str, Engine] = {}
        self._started = 0
        self.model = folder / "model"
        self.model.mkdir()
        self.start_weights = Run("start", self.model).checkpoint()
        self.store = self.enter_context(running_local_store(folder / "store", 256 << 20))
        self.callback(self.end_engines)

    def shared(self, variables: dict[str, str] | None = None, **arguments: Any) -> Engine:
        """A start is slow, so tests get the same engine for the same arguments. Its weights are those of the last test."""
        key = json.dumps([variables, arguments], sort_keys=True)
        if key not in self._engines:
            self._engines[key] = self.start(variables, **arguments)
        return self._engines[key]

    def start(self, variables: dict[str, str] | None = None, **arguments: Any) -> Engine:
        self._started += 1
        log = self._folder / f"engine-{self._started}.log"
        return Engine(ARGUMENTS | {"model": str(self.model)} | arguments, VARIABLES | (variables or {}), log)

    def end_engines(self) -> None:
        while self._engines:
            self._engines.popitem()[1].close()
