"""Plays stories on two engines with one store, and judges them."""

import itertools
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from unittest import mock

from vllm.config import KVTransferConfig

from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from tests.generated.audit import Audit
from tests.generated.ballast import Ballast
from tests.generated.client import Client
from tests.generated.pool import Pool
from tests.generated.reference import Reference
from tests.generated.sibling import Sibling
from tests.generated.story import Finding, Setup, Story, Text, Turn, texts_of
from tests.published.engine import REQUEST_LIMIT_S, Engine, child_of
from tests.published.model import Model
from tests.published.trial import Objects

FIXED_SETTINGS = {
    "decline_slow_loads": False,
    # All ranks share one process.
    "staging_bytes": "96MiB",
    "load_threads": 2,
    # Soft pins of earlier stories still count.
    "max_kept_bytes": "1024GiB",
}
MUTED = "another connector loads"
"""kvledger stops saving, with this fault, when a sibling loads within a step."""


def connector_config(setup: Setup, folder: Path, engine: int | None) -> KVTransferConfig:
    """Without an engine's number, kvledger is alone and may do everything."""
    settings = FIXED_SETTINGS | setup.settings
    for name in settings.keys() & {"disk_dir", "record_dir", "secret_file"}:
        settings[name] = str(folder / settings[name])
    if engine is not None and not setup.looks_up(engine):
        settings["enable_lookup"] = False
    common = {"kv_role": "kv_both" if engine is None else setup.roles[engine], "kv_load_failure_policy": "recompute"}
    ours = common | {"kv_connector": "MooncakeLedgerConnector", "kv_connector_extra_config": settings}
    if engine is None or setup.sibling is None:
        return KVTransferConfig(**ours)
    sibling = {"kv_connector": "Sibling", "kv_connector_module_path": Sibling.__module__, "kv_role": "kv_both"}
    children = [sibling, ours] if setup.sibling == "first" else [ours, sibling]
    return KVTransferConfig(kv_connector="MultiConnector", kv_connector_extra_config={"connectors": children}, **common)


class Fleet:
    """It needs a process of its own."""

    def __init__(self, model: Model, setup: Setup, folder: Path) -> None:
        MooncakeLedgerConnector.parts = Parts(self_tests=False)
        self.is_muted = False
        self._model, self._setup = model, setup
        disk_dir = setup.settings.get("disk_dir")
        self._ballast = Ballast(disk_dir and folder / disk_dir, wanted=setup.full_store)
        with mock.patch("kvledger.worker.memory.layout.HOST_DEVICES", ()):  # this engine copies as if beside a GPU
            first = self._start(connector_config(setup, folder, 0))
        self._engines = [first, self._start(connector_config(setup, folder, 1))]
        self._pools = [Pool(engine) for engine in self._engines]
        self._reference = Reference(model, setup)
        side = child_of(self._engines[0].scheduler.connector).scheduler_side
        self._has_states = side._plan.slides
        self._audit = Audit(model.with_connector(connector_config(setup, folder, None)), side.keys)
        self._objects = Objects()
        self._clients: list[Client] = []
        self._judged = 0
        """The number of clients whose requests have ended and were judged."""
        self._seen: Counter[str] = Counter()

    def _start(self, connector: KVTransferConfig) -> Engine:
        engine = Engine(self._model.with_connector(connector))
        if self._setup.sibling:
            child_of(engine.scheduler.connector, Sibling).model = self._model
            for rank in engine.ranks:
                child_of(rank.connector, Sibling).cache = rank.cache
        return engine

    @property
    def begun_turns(self) -> int:
        return len(self._clients)

    def play(self, story: Story, seed: int) -> Counter[str]:
        """Returns how often each event happened. Raises Finding. Each call needs another seed."""
        self._clients, self._judged, self._seen = [], 0, Counter()
        self._empty("memory")
        self._ballast.begin_story()
        self._reference.forget()
        # At the end, each engine that saves prompts must still do so.
        savers = [number for number, role in enumerate(self._setup.roles) if role != "kv_consumer"]
        probes = [Turn(adds=self._model.common_block_tokens + 3, engine=number) for number in savers]
        texts = texts_of(story + probes, seed)
        for turn, text in zip(story, texts, strict=False):
            self._send(turn, text)
        self._judge()
        for probe, text in zip(probes, texts[len(story) :], strict=True):
            self._send(probe, text)
            self._settle()
            self._judged += 1
            if not self._audit.check(self._clients) and not self.is_muted:
                raise Finding("saves no more", f"engine {probe.engine} saved nothing of a new prompt")
        self._check_health()
        for engine in self._engines:
            self._seen["draft tokens: accepted"] += engine.runner.accepted_tokens
            self._seen["draft tokens: rejected"] += engine.runner.rejected_tokens
            engine.runner.accepted_tokens = engine.runner.rejected_tokens = 0
        return self._seen

    def _send(self, turn: Turn, text: Text) -> None:
        if turn.starts == "idle" or not self._clients:
            self._judge()
            if turn.empties:
                self._empty(turn.empties)
        elif turn.starts == "behind":
            self._run_until(lambda: self._clients[-1].has_left)
        else:
            steps = itertools.count()
            self._run_until(lambda: next(steps) >= turn.delay)
        engine = self._engines[turn.engine]
        free_ids = [old.request.request_id for old in self._clients if old.engine is engine and old.has_left]
        request_id = free_ids[-1] if turn.reuses_id and free_ids else None
        self._seen["requests: with a reused id"] += request_id is not None
        self._clients.append(Client(turn, text, engine, self._pools[turn.engine], request_id))

    def _empty(self, what: str) -> None:
        for pool in self._pools:
            pool.overwrite_free_blocks()
        if what == "memory":
            self._objects.remove("kvl")

    def _run_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + REQUEST_LIMIT_S
        clients = self._clients[self._judged :]
        while not is_done():
            if time.monotonic() > deadline:
                statuses = [client.request.status.name for client in self._clients]
                raise Finding("no end", f"an engine is busy after {REQUEST_LIMIT_S} s, and the requests are {statuses}")
            for client in clients:
                client.disturb()
                if client.turn.crowded:
                    client.pool.overwrite_free_blocks()
            for engine in self._engines:
                if output := engine.step():
                    self._audit.note(output)
                    computing = sum(bool(step.sampled) for step in engine.in_flight)
                    self._seen[f"steps: {computing} in flight"] += bool(output.num_scheduled_tokens)

    def _settle(self) -> None:
        self._run_until(lambda: not any(engine.is_busy for engine in self._engines))
        for engine in self._engines:
            engine.wait_for_files()

    def _judge(self) -> None:
        """Waits until the engines are idle, and judges the requests since they were last idle."""
        self._settle()
        clients = dict(enumerate(self._clients[self._judged :], self._judged))
        self._judged = len(self._clients)
        for number, client in clients.items():
            self._check_answer(number, client)
            self._count(client)
            self.is_muted |= client.turn.sibling == "within the step" and bool(client.sibling_loads)
        self._seen["blocks: stored and read back"] += self._audit.check(self._clients)
        self._check_health()
        has_aged = self._has_states and self._ballast.states_may_be_old()
        self._seen["hits: not judged, because states may be old"] += has_aged * len(clients)
        for number, client in () if has_aged else clients.items():
            hit, least = client.answer.hit_tokens, self._reference.least_hit(client)
            if hit is not None and hit < least:
                raise Finding("short hit", f"turn {number} hit {hit} tokens instead of {least}")
            self._seen["hits: demanded by the reference"] += hit is not None and least > 0
            self._seen["hits: demanded of a full store"] += hit is not None and least > 0 and self._setup.full_store
        for client in () if self.is_muted else clients.values():
            self._reference.learn(client, was_alone=len(clients) == 1)
        for pool in self._pools:
            pool.cached.clear()
            pool.starved.clear()

    def _check_answer(self, number: int, client: Client) -> None:
        if client.answer.wrong:
            raise Finding("wrong KV", f"turn {number} computed on it: {client.answer.wrong[0]}")
        request = client.request
        if not client.aborted_in and list(request.output_token_ids) != client.text.reply:
            raise Finding(
                "no answer", f"turn {number} is {request.status.name} with {request.num_output_tokens} tokens"
            )

    def _check_health(self) -> None:
        for number, (engine, pool) in enumerate(zip(self._engines, self._pools, strict=True)):
            faults = Counter(child_of(engine.scheduler.connector).snapshot()["faults"])
            for rank in engine.ranks:
                faults.update(child_of(rank.connector).rank_side.snapshot().faults)
            if self.is_muted:
                del faults[MUTED]
            if faults:
                raise Finding("fault", f"engine {number} counts {dict(faults)}")
            if pool.held_blocks:
                raise Finding("held blocks", f"engine {number} is idle and holds {pool.held_blocks} blocks")

    def _count(self, client: Client) -> None:
        seen, hit = self._seen, client.answer.hit_tokens
        seen["requests: preempted"] += client.request.num_preemptions > 0
        seen[f"loads of the sibling: {client.turn.sibling}"] += len(client.sibling_loads)
        if client.aborted_in:
            seen[f"aborts: {client.aborted_in}"] += 1
        if hit and not client.sibling_loads:
            source = "the store" if client.answer.loaded else "vLLM's cache"
            seen[f"hits: from {source}"] += 1
            seen[f"hits: within a block from {source}"] += hit % self._model.common_block_tokens > 0
