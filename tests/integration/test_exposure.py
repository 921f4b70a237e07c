"""What a second host can reach, between two network namespaces."""

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator

import pytest

from kvledger.local_store.master import master_command
from tests.support.hosts import Host, two_hosts, why_not
from tests.support.limits import HANG_S
from tests.support.processes import environment, running

NO_HOSTS = why_not()
pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(NO_HOSTS), reason=NO_HOSTS)]

ENGINE = """
import socket, sys
from pathlib import Path
from kvledger.settings.loading import load_settings
from kvledger.local_store.attachment import resize_local_store, running_local_store
from tests.support.live import PROMPT, live_engine, on_embedded

folder = Path(sys.argv[1])
with running_local_store(folder, 32 << 20) as store, live_engine(store, around=on_embedded(folder)) as engine:
    resize_local_store(load_settings({"embedded_dir": str(folder)}, {}), 48 << 20)  # adds an owner later
    engine.serve("first", PROMPT)
    engine.scheduler.kv_cache_manager.reset_prefix_cache()
    control = socket.create_server(("", 0))
    print("ready", engine.serve("second", PROMPT), control.getsockname()[1], flush=True)
    sys.stdin.read()
"""
KNOCK = """
import json, socket, sys

def is_open(address, port):
    try:
        socket.create_connection((address, port), timeout=10).close()
    except ConnectionRefusedError:
        return False
    return True

addresses, ports = json.loads(sys.argv[1])
print(json.dumps(sorted({port for port in ports for address in addresses if is_open(address, port)})))
"""


@contextlib.contextmanager
def python_on(host: Host, *arguments: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    """The process gets the end of its input at the end of the block."""
    own = {name: value for name, value in environment().items() if not name.startswith(("KVLEDGER_", "MOONCAKE_"))}
    command, pipe = host.command(sys.executable, *arguments), subprocess.PIPE
    with subprocess.Popen(
        command, env=own | variables, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            yield process
            process.communicate(timeout=HANG_S)
        finally:
            process.kill()


def lines_until(process: subprocess.Popen[str], start: str) -> list[str]:
    lines: list[str] = []
    for line in process.stdout or ():
        lines.append(line)
        if line.startswith(start):
            return lines
    pytest.fail("".join(lines))


@pytest.mark.parametrize(
    "variables", [{}, pytest.param({"MC_USE_IPV6": "1"}, marks=pytest.mark.deep)], ids=["IPv4", "IPv6"]
)
def test_another_host_reaches_no_port_of_the_local_store_or_of_its_clients(tmp_path, variables):
    with two_hosts() as (alpha, beta), python_on(alpha, "-c", ENGINE, str(tmp_path), **variables) as engine:
        _, hit, control = lines_until(engine, "ready")[-1].split()
        listeners = subprocess.check_output(alpha.command("ss", "-Hltnp"), text=True, timeout=HANG_S).splitlines()
        ports = [int(line.split()[3].rpartition(":")[2]) for line in listeners]
        knock = beta.command(sys.executable, "-c", KNOCK, json.dumps([[alpha.ipv4, alpha.ipv6], ports]))
        reached = json.loads(subprocess.check_output(knock, timeout=120))
    assert int(hit) == 16
    assert len(ports) > 5, "the master, two owners and the engine's clients listen"
    assert reached == [int(control)], "\n".join(["only the test's own port may be open", *listeners])


@pytest.mark.parametrize(
    ("listens", "master", "warnings"),
    [("0.0.0.0", "localhost", 1), ("0.0.0.0", "alpha", 0), ("127.0.0.1", "localhost", 0)],
)
def test_memory_that_other_hosts_of_the_store_cannot_reach_is_warned_of(tmp_path, listens, master, warnings):
    variables = {
        "MOONCAKE_MASTER": f"{master}:50051",
        "KVLEDGER_GLOBAL_SEGMENT_SIZE": "32MiB",
        "KVLEDGER_STORE_OWNERS": "2",
    }
    with two_hosts() as (alpha, _):
        command = alpha.command(*master_command(50051, 9003), f"--rpc_address={listens}")
        with running(command, tmp_path / "master.log"):
            alpha.await_master("127.0.0.1:50051")
            with python_on(alpha, "-m", "kvledger", "store", **variables) as owner:
                said = lines_until(owner, "the store is up")
                owner.kill()
    assert sum("set local_hostname" in line for line in said) == warnings
