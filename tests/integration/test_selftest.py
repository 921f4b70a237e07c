"""The start-up self-test against real stores: one that works, one without memory, one whose memory cannot be reached."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from kvledger.local_store.master import end_master, master_command
from kvledger.local_store.ports import free_ports
from kvledger.mooncake import selftest
from kvledger.mooncake.host.addresses import master_answers
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.selftest import self_test
from tests.support.hosts import Host, two_hosts, why_not
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.stores import client_of

NO_HOSTS = why_not()


def test_a_store_that_works_passes_and_keeps_nothing(store, keys):
    client = client_of(store.master_address)
    self_test(client, keys)
    self_test(client, keys)
    client.close(5.0)
    assert not [key for key in list_keys(store.metrics_port) if selftest.MARK in key]


def test_a_store_without_any_memory_is_told_with_the_remedy(bare_master, keys, monkeypatch, caplog):
    """Mooncake answers it as it answers for a full store, which must not keep an engine from starting."""
    monkeypatch.setattr(selftest, "RETRY_FOR_S", 1.0)
    client = client_of(bare_master)
    self_test(client, keys)
    client.close(5.0)
    assert "start a storage node, or set global_segment_size" in caplog.text


def has_ipv6() -> bool:
    """Whether this host has an IPv6 loopback."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


@pytest.fixture
def ipv6_master() -> Iterator[str]:
    """The address of a master on the IPv6 loopback."""
    rpc_port, metrics_port = free_ports(2)
    address = f"[::1]:{rpc_port}"
    master = subprocess.Popen([*master_command(rpc_port, metrics_port), "--rpc_address=::1"])
    try:
        wait_until(lambda: master_answers(address, 1.0))
        yield address
    finally:
        end_master(master)


JOIN = """
import sys
from kvledger.settings.loading import load_settings
from kvledger.keys import KeySpace
from kvledger.mooncake.native import MooncakeClient
from kvledger.mooncake import selftest
from kvledger.settings.storage import Storage

selftest.DEAD_OWNER_S = 0.0
settings = load_settings({"master_server_address": sys.argv[1], "mode": "standalone-store"}, {})
storage = Storage.at_master(settings)
client = MooncakeClient.connect(storage.client(), segment_bytes=int(sys.argv[2]), buffer_bytes=0, name="process")
if not client._segment_bytes:
    selftest.self_test(client, KeySpace(namespace="ns"))
print("joined", flush=True)
sys.stdin.read()
"""


def join(address: str, segment_bytes: int, on: Host | None, environment: dict[str, str]) -> "subprocess.Popen[str]":
    """A process that joins the store there. One that gives no memory tests the store."""
    command = [sys.executable, "-c", JOIN, address, str(segment_bytes)]
    return subprocess.Popen(
        on.command(*command) if on else command,
        env={k: v for k, v in os.environ.items() if k != "MC_USE_IPV6"} | environment,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip


def second(address: str, *, on: Host | None = None, **of_the_owner: str) -> tuple[str, str]:
    """What a process prints that joins after a memory owner, which may have variables of its own."""
    owner = join(address, 16 << 20, on, of_the_owner)
    try:
        assert owner.stdout is not None
        assert owner.stdout.readline() == "joined\n"
        return join(address, 0, on, {}).communicate(timeout=HANG_S)
    finally:
        owner.communicate(timeout=HANG_S)


def test_a_start_just_after_the_death_of_an_owner_passes(bare_master, keys):
    """The master hands out the dead owner's memory for some seconds, to about every second put."""
    with join(bare_master, 16 << 20, None, {}) as victim:
        assert victim.stdout is not None
        victim.stdout.readline()
        healthy = client_of(bare_master, 16 << 20)
        victim.kill()
    try:
        assert all(self_test(healthy, keys) for _ in range(12))
    finally:
        healthy.close(5.0)


@pytest.mark.skipif(not has_ipv6(), reason="this host has no IPv6 loopback")
def test_a_master_with_an_ipv6_address_alone_needs_no_setting(ipv6_master):
    assert second(ipv6_master)[0] == "joined\n"


@pytest.mark.skipif(not has_ipv6(), reason="this host has no IPv6 loopback")
def test_hosts_that_disagree_about_ipv6_are_found_at_start(bare_master):
    """The master answers, and no byte reaches the memory owner: without this every save fails, and nothing is ever hit."""
    out, error = second(bare_master, MC_USE_IPV6="1")
    assert out == ""
    assert "StoreError" in error
    assert "MC_USE_IPV6" in error


@pytest.mark.skipif(bool(NO_HOSTS), reason=NO_HOSTS)
def test_localhost_is_as_good_as_127_0_0_1():
    """On a host where it has an IPv6 address, too, and that comes first."""
    with two_hosts() as (host, _):
        master = subprocess.Popen(host.command(*master_command(50051, 9003)))
        try:
            host.await_master("localhost:50051")
            assert second("localhost:50051", on=host)[0] == "joined\n"
        finally:
            end_master(master)
