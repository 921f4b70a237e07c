"""By which address a process joins the store, on hosts whose names and routes the test makes up."""

import contextlib
import ipaddress
import os
import socket
import sys
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from kvledger.errors import StoreError
from kvledger.mooncake.host import addresses
from kvledger.mooncake.host.addresses import own_address, settle_family, split_address
from tests.support.storage import storage_of
from tests.unit.refusals import refuses

LOOPBACK = ["::1", "127.0.0.1"]
"""In Debian's order."""
NAMES = {"localhost": LOOPBACK, "alpha": ["fd77::1", "10.77.0.1"], "six": ["fd77::1"], "self": ["127.0.1.1"]}
NAMES |= {"beta": ["10.77.0.2"]}
MASTER = "alpha:50051"


class Way:
    """A datagram socket of a host that has 10.77.0.2 and fd77::2, and a loopback."""

    def __init__(self, family: int) -> None:
        self.own = ["10.77.0.2", "127.0.0.1"] if family == socket.AF_INET else ["fd77::2", "::1"]
        self.source = ""

    def connect(self, target: tuple[str, int]) -> None:
        address = ipaddress.ip_address(target[0])
        if (address.version == 6) != (":" in self.own[0]):
            raise OSError("address family not supported")
        self.source = self.own[address.is_loopback or address.is_unspecified]

    def bind(self, address: tuple[str, int]) -> None:
        if address[0] not in self.own:
            raise OSError("cannot assign requested address")

    def getsockname(self) -> tuple[str, int]:
        return self.source, 1


@contextlib.contextmanager
def way(family: int, kind: int) -> Iterator[Way]:
    """As `socket.socket`."""
    assert kind == socket.SOCK_DGRAM, "anything else would send something"
    yield Way(family)


def getaddrinfo(host: str, port: int, **_: object) -> list[tuple[int, int, int, str, tuple[str, int]]]:
    """As the system's, from NAMES."""
    if not host[-1].isdigit() and ":" not in host and host not in NAMES:
        raise socket.gaierror("unknown")
    found = NAMES.get(host, [host])
    return [(socket.AF_INET6 if ":" in one else socket.AF_INET, 1, 6, "", (one, port)) for one in found]


@pytest.fixture(autouse=True)
def host(monkeypatch):
    """This process is on that host, with no variables set, and has not loaded Mooncake."""
    real = {name: getattr(socket, name) for name in ("gaierror", "SOCK_DGRAM", "SOCK_STREAM")}
    monkeypatch.setattr(addresses, "socket", SimpleNamespace(socket=way, getaddrinfo=getaddrinfo, **real))
    monkeypatch.setattr(addresses.psutil, "net_connections", lambda _: [])
    for variable in ("MC_USE_IPV6", "VLLM_HOST_IP"):
        monkeypatch.setenv(variable, "")  # so that it is taken away again afterwards
        monkeypatch.delenv(variable)
    for name in ("mooncake.store", "mooncake.engine"):
        monkeypatch.delitem(sys.modules, name, raising=False)


def joined_as(master: str = MASTER, *, gives_memory: bool = True, **extra: str) -> str:
    return own_address(storage_of({"master_server_address": master, **extra}).client(), gives_memory=gives_memory)


@pytest.mark.parametrize(
    ("master", "own"),
    [
        ("localhost:1", "127.0.0.1"),
        ("127.0.0.1:1", "127.0.0.1"),
        ("0.0.0.0:1", "127.0.0.1"),
        ("alpha:1", "10.77.0.2"),
        ("10.77.0.1:1", "10.77.0.2"),
        ("etcd://alpha:1;six:1", "10.77.0.2"),
        ("k8s://default/mooncake", "10.77.0.2"),
    ],
)
def test_a_name_with_both_families_means_ipv4(master, own):
    assert joined_as(master) == own
    assert "MC_USE_IPV6" not in os.environ


@pytest.mark.parametrize("master", ["six:1", "[fd77::1]:1"])
def test_a_master_without_ipv4_makes_mooncake_use_ipv6(master):
    assert joined_as(master) == "fd77::2"
    assert os.environ["MC_USE_IPV6"] == "1"
    assert split_address(master) in {("six", 1), ("fd77::1", 1)}


def test_a_mooncake_that_is_loaded_already_is_not_changed(monkeypatch):
    monkeypatch.setitem(sys.modules, "mooncake.store", SimpleNamespace())
    with pytest.raises(StoreError, match="MC_USE_IPV6"):
        settle_family("six:1")
    assert "MC_USE_IPV6" not in os.environ


@pytest.mark.parametrize(
    ("master", "own"),
    [("localhost:1", "::1"), ("127.0.0.1:1", "::1"), ("alpha:1", "fd77::2"), ("10.77.0.1:1", "fd77::2")],
)
def test_who_asks_for_ipv6_gets_it_whatever_the_master_has(master, own):
    os.environ["MC_USE_IPV6"] = "1"
    assert joined_as(master) == own


def test_the_embedded_store_follows_the_family_too():
    os.environ["MC_USE_IPV6"] = "1"
    assert joined_as("127.0.0.1:1", local_hostname="127.0.0.1") == "::1"


def test_the_loopback_address_that_debian_gives_a_hosts_own_name_is_not_passed_on():
    assert joined_as("self:1") == "10.77.0.2"


def test_a_setting_comes_before_vllms_variable_and_that_before_the_route(caplog):
    others = "beta"
    assert joined_as("localhost:1") == "127.0.0.1"
    os.environ["VLLM_HOST_IP"] = "10.77.0.2"
    assert joined_as("localhost:1") == "10.77.0.2"
    assert joined_as("localhost:1", local_hostname=others) == others
    assert caplog.messages == []


@pytest.mark.parametrize("given", ["127.0.0.1", "0.0.0.0", "10.77.0.1", "fd77::2", "localhost"])
def test_a_host_ip_that_others_cannot_use_is_passed_over_with_a_line(caplog, given):
    os.environ["VLLM_HOST_IP"] = given
    assert joined_as() == "10.77.0.2"
    assert [given in line and "VLLM_HOST_IP" in line for line in caplog.messages] == [True]


@pytest.mark.parametrize("named", ["127.0.0.1", "localhost", "localhost:7", "0.0.0.0", "[::1]:7", "::1", "fd77::2"])
def test_an_address_that_others_cannot_use_is_refused_where_memory_is_given(caplog, named):
    with refuses("local_hostname", named):
        joined_as(local_hostname=named)
    assert joined_as(local_hostname=named, gives_memory=False) == named
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("named", ["127.0.0.1", "localhost", "0.0.0.0"])
def test_with_the_master_on_this_host_there_may_be_no_others(caplog, named):
    assert joined_as("localhost:1", local_hostname=named) == named
    assert caplog.messages == []
    assert joined_as("10.77.0.2:1", local_hostname=named) == named
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("named", ["10.77.0.1", "10.77.0.1:7", "alpha", "six", "unknown"])
def test_memory_at_an_address_of_another_host_is_warned_of(caplog, named):
    """As when one mooncake.json is copied to all hosts. It is no refusal, because NAT may lead from there to here."""
    assert joined_as(local_hostname=named, gives_memory=False) == named
    assert caplog.messages == []
    assert joined_as(local_hostname=named) == named
    assert [named in line and "local_hostname" in line for line in caplog.messages] == [True]


@pytest.mark.parametrize("named", ["10.77.0.2", "10.77.0.2:7", "beta", "self"])
def test_memory_at_an_address_of_this_host_is_not(caplog, named):
    assert (joined_as(local_hostname=named), caplog.messages) == (named, [])


def test_memory_on_loopback_is_warned_of_in_a_cluster_of_masters(caplog):
    assert joined_as("etcd://localhost:1") == "127.0.0.1"
    assert ["no other host" in line for line in caplog.messages] == [True]


def test_a_name_that_nobody_knows():
    with pytest.raises(StoreError, match=r"nohost\.invalid"):
        joined_as("nohost.invalid:1")
