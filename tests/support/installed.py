"""An environment outside the checkout, in which pip installs kvledger. It borrows all other packages from the tests."""

import contextlib
import dataclasses
import shlex
import sysconfig
import venv
from collections.abc import Iterator
from pathlib import Path

from harness.model import default_model
from harness.plan import ONE_THREAD_PER_RANK
from harness.serving import Served, free_port
from tests.support.families import make_family
from tests.support.hosts import Host
from tests.support.new_user import Terminal
from tests.support.programs import program
from tests.support.tiny_servers import VARIABLES, TinyModel

OFFLINE_PIP = {"PIP_NO_INDEX": "1", "PIP_NO_BUILD_ISOLATION": "0"}  # pip reads this 0 as "no isolation"
FOR_ENGINES = (
    ONE_THREAD_PER_RANK
    | VARIABLES
    | {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "VLLM_NO_USAGE_STATS": "1"}
)


@dataclasses.dataclass(frozen=True)
class ThisHost(Host):
    def command(self, *command: str) -> list[str]:
        return list(command)


def environment_without_kvledger(home: Path) -> Terminal:
    """A terminal in the empty directory `clone`, with the active environment `home/env`."""
    environment, borrowed = home / "env", home / "borrowed"
    venv.create(environment, symlinks=True)
    borrowed.mkdir()
    for package in Path(sysconfig.get_path("purelib")).iterdir():
        if "kvledger" not in package.name:
            (borrowed / package.name).symlink_to(package)
    [packages] = environment.glob("lib/python*/site-packages")
    (packages / "borrowed.pth").write_text(f"{borrowed}\n")
    (environment / "bin/mooncake_master").symlink_to(program("mooncake_master"))
    (environment / "bin/pip").write_text(f'#!/bin/sh\nexec {environment}/bin/python -m pip "$@"\n')
    (environment / "bin/pip").chmod(0o755)

    terminal = Terminal(home, ThisHost("localhost", "", "127.0.0.1", "::1"))
    terminal.clone.mkdir()
    terminal.variables |= OFFLINE_PIP | FOR_ENGINES
    terminal.run(f". {environment}/bin/activate")
    assert "ModuleNotFoundError" in terminal.run("python -c 'import kvledger'", exit_code=1)
    return terminal


def bf16_model(folder: Path) -> TinyModel:
    """Its KV is packed."""
    return TinyModel(make_family("llama", folder, like=default_model(1)), "bfloat16")


def serve_arguments(model: TinyModel) -> list[str]:
    """What follows `kvledger serve MODEL`."""
    command = model.command()
    return command[command.index(str(model.folder)) + 1 :]


@contextlib.contextmanager
def serving(terminal: Terminal, model: TinyModel) -> Iterator[Served]:
    """The installed `kvledger serve`, until Ctrl-C."""
    port = free_port()
    words = ["kvledger", "serve", str(model.folder), *serve_arguments(model), "--host=127.0.0.1", f"--port={port}"]
    with terminal.serving(shlex.join(words)):
        yield Served(f"http://127.0.0.1:{port}", terminal.home)
