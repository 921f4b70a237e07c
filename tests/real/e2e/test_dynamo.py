"""The manual's commands for Dynamo: its real front end, and two engines with a sidecar and a local store each.

Dynamo's publishers listen on all interfaces, so all processes run in a network namespace, and meet at its 127.0.0.1.
"""

import contextlib
import importlib.util
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.model import download
from harness.serving import NAME, Served, running
from kvledger.observe import metrics
from kvledger.observe.export.address import port_beside
from tests.support import hosts
from tests.support.families import make_family
from tests.support.packages import DYNAMO, folder_with
from tests.support.processes import wait_until
from tests.support.releases import since
from tests.support.router_commands import BLOCK, KVLEDGER, SMALL, VARIABLES, commands, from_store, typed

pytestmark = [pytest.mark.needs_newest_vllm, since(36), pytest.mark.deep, pytest.mark.timeout(1500)]

ADDRESSES = (
    "DYN_HTTP_HOST",
    "DYN_SYSTEM_HOST",
    "DYN_TCP_RPC_HOST",
    "DYN_TCP_RESPONSE_STREAM_HOST",
    "DYN_EVENT_PLANE_HOST",
)


def rust_front_end(folder: Path) -> str:
    vllm = importlib.util.find_spec("vllm")
    assert vllm is not None
    program = Path(shutil.copy(Path(str(vllm.origin)).with_name("vllm-rs"), folder))
    program.chmod(0o755)  # `./dev` unpacks the wheel without this bit
    return str(program)


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[tuple[Served, list[Served]]]:
    """Dynamo's front end, and the page with kvledger's metrics of each engine."""
    if reason := hosts.why_not():
        pytest.skip(reason)
    model = make_family("llama", tmp_path / "model", download(print))
    of_engines = {
        "VLLM_RUST_FRONTEND_PATH": rust_front_end(tmp_path),
        "GLOO_SOCKET_IFNAME": "lo",
        "TORCHDYNAMO_DISABLE": "1",
    }
    of_dynamo = dict.fromkeys(ADDRESSES, "127.0.0.1")
    of_dynamo |= {"DYN_FILE_KV": str(tmp_path / "discovery"), "PYTHONPATH": str(folder_with(DYNAMO))}
    engine_command, sidecar_command, front_end_command = commands("## Two engines behind Dynamo")
    with hosts.two_hosts() as (host, _), host.entered(), contextlib.ExitStack() as stack:

        def start(command: list[str], port: int, variables: dict[str, str]) -> Served:
            return stack.enter_context(running(command, port, tmp_path / f"{port}.log", **VARIABLES, **variables))

        pages = []
        for number in range(2):
            ports = {str(port): port + number for port in (8000, 8100, 9000, 5557)}
            variables, arguments = typed(engine_command, {"MODEL": model} | ports)
            variables |= of_engines | {"KVLEDGER_EMBEDDED_DIR": str(tmp_path / f"store{number}")}
            stack.callback(subprocess.run, [*KVLEDGER, "store", "stop"], env=os.environ | variables, timeout=60)
            engine = start([*KVLEDGER, *arguments, *SMALL], ports["8000"], variables)
            pages.append(Served(f"http://127.0.0.1:{port_beside(ports['8000'])}", engine.log))
            variables, arguments = typed(sidecar_command, ports)
            start([sys.executable, *arguments], ports["8100"], variables | of_dynamo)
        _, arguments = typed(front_end_command, {"MODEL": model})
        front_end = start([sys.executable, *arguments], 30000, of_dynamo)
        wait_until(lambda: NAME in front_end.call("/v1/models"), pause_s=0.5)
        yield front_end, pages


def saves(engine: Served) -> float:
    return engine.total(metrics.JOBS.full_name, kind="store")


def test_a_prompt_returns_to_the_engine_whose_store_has_it(servers):
    front_end, engines = servers
    chance = random.Random(0)

    def ask(prompt: list[int]) -> Served:
        """The engine that has served the prompt, and has saved its new blocks."""
        before = {engine: saves(engine) for engine in engines}
        front_end.complete(prompt)
        wait_until(lambda: any(saves(engine) > before[engine] for engine in engines), pause_s=0.1)
        [chosen] = [engine for engine in engines if saves(engine) > before[engine]]
        wait_until(lambda: not chosen.total(metrics.OPEN_JOBS.full_name), pause_s=0.1)
        return chosen

    def fill(tokens: int, each: int) -> list[tuple[list[int], Served]]:
        """Dynamo draws the engine of a new prompt, so send new prompts until each engine has had enough."""
        sent: list[tuple[list[int], Served]] = []
        while any([home for _, home in sent].count(engine) < each for engine in engines):
            assert len(sent) < 60, "one engine gets no requests"
            prompt = chance.choices(range(100, 40000), k=tokens)
            sent.append((prompt, ask(prompt)))
        return sent

    first = fill(5 * BLOCK + 1, each=6)
    fill(1000, each=2)  # other traffic pushes the prompts out of vLLM's own cache

    for prompt, home in first:
        before = from_store(home)
        assert ask([*prompt, *range(100, 100 + BLOCK)]) == home
        assert from_store(home) - before == 5 * BLOCK
