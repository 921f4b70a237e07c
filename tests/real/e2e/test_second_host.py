"""docs/guides/hosts.md on two hosts: the master and the memory on one, engines on both."""

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.hosts import Host, two_hosts, why_not

PAGE = Path(__file__).resolve().parents[3] / "docs/guides/hosts.md"
MASTER = "alpha:50051"
LIMIT_S = 120
NO_HOSTS = why_not()

pytestmark = [pytest.mark.deep, pytest.mark.skipif(bool(NO_HOSTS), reason=NO_HOSTS)]


def on_page(begin: str) -> str:
    """The command on the page that begins so."""
    [found] = re.findall(rf"(?:^    |`)({re.escape(begin)}[^`\n]*)", PAGE.read_text(encoding="utf-8"), re.MULTILINE)[:1]
    return str(found).replace("64GiB", "256MiB")


def config_on_page() -> str:
    """What the page gives vLLM itself, quoted for a shell."""
    [found] = re.findall(r"--kv-transfer-config ('.*?')", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    return str(found)


def start(host: Host, command: str) -> "subprocess.Popen[str]":
    """As typed into a shell on that host."""
    own = {name: value for name, value in os.environ.items() if not name.startswith(("MC_", "MOONCAKE_", "VLLM_HOST"))}
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    shell = host.command("bash", "-c", re.sub(r"((\w+=\S+ )*)", r"\1exec ", command, count=1))
    own |= {"PATH": path, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    return subprocess.Popen(shell, env=own, text=True, stdout=subprocess.PIPE)


@contextlib.contextmanager
def running(host: Host, command: str) -> Iterator["subprocess.Popen[str]"]:
    """The same, ended with the block."""
    process = start(host, command)
    try:
        yield process
    finally:
        process.terminate()
        process.communicate(timeout=LIMIT_S)


def told(host: Host, command: str) -> str:
    """What a command prints that has to succeed."""
    process = start(host, command)
    try:
        out, _ = process.communicate(timeout=LIMIT_S)
    finally:
        process.kill()
    assert process.returncode == 0, out
    return out


def loaded(host: Host, *prompts: int) -> list[bool]:
    """For each prompt, whether an engine on this host finds it in the store. All of them are stored afterwards."""
    numbers = " ".join(map(str, prompts))
    last = told(host, f"python -m tests.support.remote_engine {MASTER} {numbers}").splitlines()[-1]
    return [int(tokens) > 0 for tokens in last.split()]


def owned(owner: "subprocess.Popen[str]") -> None:
    """Wait until the memory owner says that it is there."""
    assert owner.stdout is not None
    assert MASTER in owner.stdout.readline()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("families", [("ipv6", "ipv4"), ("ipv4",), ("ipv6",)], ids="-and-".join)
def test_an_engine_loads_what_one_on_another_host_has_stored(families, tmp_path):
    master = on_page("mooncake_master --rpc_address=::" if families == ("ipv6",) else "mooncake_master")
    with two_hosts() as (alpha, beta):
        for host in (alpha, beta):
            host.know({one.name: [getattr(one, family) for family in families] for one in (alpha, beta)})
        with running(alpha, master):
            alpha.await_master(MASTER)
            with running(alpha, on_page("MOONCAKE_MASTER=")) as owner:
                owned(owner)
                told(alpha, on_page("kvledger secret new").replace("~", str(tmp_path)))
                secret = on_page("export ").removeprefix("export ").replace("~", str(tmp_path))
                told(beta, f"{secret} kvledger doctor --kv-transfer-config {config_on_page()}")
                assert loaded(alpha, 100) == [False]
                assert loaded(beta, 100, 500) == [True, False]
                assert loaded(alpha, 500) == [True]
                assert "hosts@" in told(beta, on_page("kvledger keys --master-http"))


@pytest.mark.timeout(600)
def test_a_master_that_has_moved_is_found_by_its_name():
    with two_hosts() as (alpha, beta), contextlib.ExitStack() as processes:
        first = processes.enter_context(running(alpha, on_page("mooncake_master")))
        alpha.await_master(MASTER)
        owned(processes.enter_context(running(alpha, on_page("MOONCAKE_MASTER="))))
        assert loaded(beta, 100) == [False]
        first.kill()
        first.wait(LIMIT_S)
        for host in (alpha, beta):
            host.know({"alpha": [beta.ipv6, beta.ipv4]})
        processes.enter_context(running(beta, on_page("mooncake_master")))
        alpha.await_master(MASTER)
        beta.await_memory(MASTER)
        assert loaded(alpha, 100) == [False], "the new master knows of nothing"
        assert loaded(beta, 100) == [True]
