"""The manual's commands for the real vllm-router: two engines with KV events, and prefill and decode with NIXL.

A test changes only the model, the hosts and the ports, and adds arguments that make an engine small.
"""

import contextlib
import itertools
import json
import os
import random
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.model import download
from harness.serving import NAME, Served, running
from kvledger.local_store.ports import free_ports
from kvledger.observe import metrics
from tests.support.families import make_family
from tests.support.packages import NIXL, ROUTER, folder_with
from tests.support.processes import wait_until
from tests.support.router import Relay
from tests.support.router_commands import BLOCK, KVLEDGER, SMALL, VARIABLES, commands, from_store, log_of, total, typed

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1500), pytest.mark.usefixtures("forked_engines")]

LOGGING = {
    "version": 1,
    "handlers": {"out": {"class": "logging.StreamHandler", "stream": "ext://sys.stdout"}},
    "loggers": {"vllm": {"handlers": ["out"], "level": "INFO", "propagate": False}},
}
"""Like the files in vLLM's manual, this one disables all loggers that exist."""
NO_STORE = {"kv_transfer_params": {"kvledger": {"store": False, "load": False}}}


class Site(contextlib.ExitStack):
    """Ends its engines, its router and its stores."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self._model = make_family("llama", folder / "model", download(print))

    def engine(self, command: str, changes: dict[str, Any], store: str, **more: str) -> Served:
        variables, arguments = typed(command, {"MODEL": self._model} | changes)
        variables |= VARIABLES | {"KVLEDGER_EMBEDDED_DIR": str(self.folder / store)} | more
        self.callback(subprocess.run, [*KVLEDGER, "store", "stop"], env=os.environ | variables, timeout=60)
        port = int(arguments[arguments.index("--port") + 1])
        command_line = [*KVLEDGER, *arguments, "--host=127.0.0.1", *SMALL]
        return self.enter_context(running(command_line, port, self.folder / f"{port}.log", **variables))

    def router(self, command: str, changes: dict[str, Any]) -> Served:
        port, metrics_port = free_ports(2)
        _, arguments = typed(command, changes | {"MODEL": NAME, "30000": port})
        program = [sys.executable, "-m", "vllm_router.launch_router", f"--prometheus-port={metrics_port}"]
        variables = {"PYTHONPATH": str(folder_with(ROUTER)), "HF_HUB_OFFLINE": "1"}
        command_line = [*program, *arguments, "--log-level=debug"]
        return self.enter_context(running(command_line, port, self.folder / "router.log", **variables))


@pytest.fixture
def site(tmp_path) -> Iterator[Site]:
    with Site(tmp_path) as made:
        yield made


def chat(server: Served, *turns: str) -> str:
    messages = [{"role": ("user", "assistant")[number % 2], "content": turn} for number, turn in enumerate(turns)]
    body = {"model": NAME, "messages": messages, "max_tokens": 4, "temperature": 0}
    return json.loads(server.call("/v1/chat/completions", body))["choices"][0]["message"]["content"]


class TwoHosts:
    """The engines `alpha` and `beta` behind the router. Each has its own local store, and its own `variables`."""

    def __init__(self, site: Site, variables: dict[str, dict[str, str]]) -> None:
        engine_command, router_command = commands("## Two engines behind vllm-router")
        self.engines: dict[str, Served] = {}
        self._relays: dict[str, Relay] = {}
        self._chance, addresses = random.Random(0), {}
        for name, own in variables.items():
            self._relays[name] = relay = site.enter_context(
                contextlib.closing(Relay(f"ipc://{site.folder}/{name}.ipc"))
            )
            [port] = free_ports(1)
            self.engines[name] = site.engine(
                engine_command, {"8000": port, "tcp://*:5557": relay.endpoint}, name, **own
            )
            addresses |= {f"{name}:8000": f"127.0.0.1:{port}", f"{name}:5557": f"127.0.0.1:{relay.port}"}
        self._router = site.router(router_command, addresses)
        for relay in self._relays.values():
            relay.await_subscriber()

    def new_prompt(self, tokens: int) -> list[int]:
        return self._chance.choices(range(100, 40000), k=tokens)

    def settle(self) -> None:
        """Wait until the router has heard all events so far. They come before those of a new prompt."""
        for name, engine in self.engines.items():
            marker = self.new_prompt(BLOCK + 1)
            engine.complete(marker)
            self._relays[name].hear_of(marker, BLOCK)
            heard = f"source={engine.url} rank=0 seq={self._relays[name].last_batch}\n"
            wait_until(lambda heard=heard: heard in log_of(self._router), 60)

    def next_turn(self, opening: str, server: Served | None = None) -> dict[str, float]:
        """The tokens that each engine loads from its store."""
        before = {name: from_store(engine) for name, engine in self.engines.items()}
        chat(server or self._router, opening, "Yes.", "Go on.")
        self.settle()
        return {name: from_store(engine) - before[name] for name, engine in self.engines.items()}

    def credited(self) -> int:
        """The tokens of the last prompt that the router has taken to be cached."""
        return int(re.findall(r"credited_prefix_tokens=(\d+)", log_of(self._router))[-1])


def test_a_conversation_returns_to_the_host_whose_store_has_it(site):
    (logging := site.folder / "logging.json").write_text(json.dumps(LOGGING))
    alpha = {"VLLM_LOGGING_CONFIG_PATH": str(logging), "KVLEDGER_READ_WEIGHTS": "false"}  # a pause ends its sharing
    beta = {"KVLEDGER_FIXED_WEIGHTS": "true", "KVLEDGER_LOCAL_KV_EVENTS": "true"}
    hosts = TwoHosts(site, {"alpha": alpha, "beta": beta})
    openings = {name: [f"{name} {number}: " + "a long story " * 90 for number in range(3)] for name in hosts.engines}
    for name, engine in hosts.engines.items():
        for opening in openings[name]:
            chat(engine, opening)
        for _ in range(2):  # other traffic pushes the conversations out of vLLM's own cache
            engine.complete(hosts.new_prompt(1000), **NO_STORE)
    hosts.settle()

    weights = {"alpha": 0.6, "beta": 0.8}  # the router prefers local blocks
    for number, name in itertools.product(range(2), hosts.engines):
        loaded = hosts.next_turn(openings[name][number])
        assert hosts.credited() == int(weights[name] * loaded[name])
        assert loaded.pop(name) >= 8 * BLOCK > hosts.credited() > 4 * BLOCK
        assert set(loaded.values()) == {0}

    for engine in hosts.engines.values():
        engine.call("/pause", method="POST")
        engine.call("/resume", method="POST")
    hosts.settle()
    assert (hosts.next_turn(openings["alpha"][2]), hosts.credited()) == ({"alpha": 0, "beta": 0}, 0)
    assert hosts.next_turn(openings["beta"][2], hosts.engines["beta"])["beta"] >= 8 * BLOCK
    for name, engine in hosts.engines.items():
        lines = log_of(engine).count("this engine now shares with nobody")
        assert lines == total(engine, metrics.ISOLATED.full_name) == (name == "alpha")


def test_nixl_hands_a_prompt_to_decode_and_prefill_finds_prompt_and_answer_in_the_store(site):
    *engine_commands, router_command = commands("## Disaggregated prefill")
    ports = dict(zip(("8001", "8002", "5601", "5602"), free_ports(4), strict=True))
    path = os.pathsep.join(filter(None, [str(folder_with(NIXL)), os.environ.get("PYTHONPATH")]))
    prefill, decode = (site.engine(command, ports, "store", PYTHONPATH=path) for command in engine_commands)
    router, prompt = site.router(router_command, ports), list(range(1000, 1000 + 8 * BLOCK + 5))

    def answer(server: Served, prompt: list[int], **more: Any) -> list[int]:
        body = {"model": NAME, "prompt": prompt, "max_tokens": 2 * BLOCK, "temperature": 0, "ignore_eos": True}
        choice = json.loads(server.call("/v1/completions", body | {"return_token_ids": True} | more))["choices"][0]
        for engine in (prefill, decode):
            engine.forget()
            wait_until(lambda engine=engine: not total(engine, metrics.OPEN_JOBS.full_name), 60)
        return choice["token_ids"]

    first = answer(router, prompt)
    assert total(decode, "vllm:nixl_bytes_transferred_sum") > 0
    assert total(decode, "vllm:external_prefix_cache_hits_total") >= 8 * BLOCK
    assert from_store(prefill) == 0

    longer = [*prompt, *first, 7]
    second = answer(router, longer)
    assert (from_store(prefill), from_store(decode)) == (10 * BLOCK, 0)
    assert [first, second] == [answer(prefill, one, **NO_STORE) for one in (prompt, longer)]
