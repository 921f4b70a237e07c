"""Addresses: does a master answer at its own, do hosts use IPv4 or IPv6, and by which address do others reach this one?

What may live here: names, addresses and who is there; no native handle. Invariant: the address that this process gives to
others is of the family that Mooncake's transport uses.

Facts about Mooncake 0.3.13 and 0.3.14 that shape this: calls to the master take any address that its name has, and look the
name up again when a connection is lost. So Mooncake gets the name as it is, and finds a master that has moved. Bytes between
hosts go over IPv4 alone, or over IPv6 alone if the variable MC_USE_IPV6 exists, whatever its value. Mooncake reads it once:
0.3.13 when it is loaded, 0.3.14 with the first client.
"""

import ipaddress
import logging
import os
import re
import socket
import struct
import sys
from socket import AF_INET, AF_INET6, AddressFamily

import psutil

from kvledger.errors import StoreError, without_password
from kvledger.runtime.clock import await_bytes, running_time
from kvledger.settings.config_values import endpoints, is_locator
from kvledger.settings.place import HostId
from kvledger.settings.storage import ClientSettings

logger = logging.getLogger(__name__)

IPV6_SWITCH = "MC_USE_IPV6"
HOST_IP = "VLLM_HOST_IP"

_LOADED = ("mooncake.store", "mooncake.engine")
_SHOWN = {AF_INET: "IPv4", AF_INET6: "IPv6"}
_LOOPBACK = {AF_INET: "127.0.0.1", AF_INET6: "::1"}
_ANYWHERE = {AF_INET: "192.0.2.1", AF_INET6: "2001:db8::1"}
"""Reserved for documentation: they stand for "over the default route"."""
_ANY_PORT = 9
_LONGEST_PROBE_S = 86_400.0  # a socket takes no timeout above 24 days
# A request for a function that no master has: magic, version, serialisation, type, sequence, function, two lengths.
# A master answers "not registered"; whatever else is listening stays silent or answers in another language.
_PROBE = struct.pack("<BBBBIIII", 21, 0, 0, 0, 1, 0xFFFF_FFFF, 0, 0)
_IPV4 = re.compile(r"\d+(\.\d+){3}", re.ASCII)
_HERE = re.compile(r"127\.[\d.]+|0\.0\.0\.0|::1?|(localhost|ip6-localhost)(\..*)?", re.ASCII | re.IGNORECASE)
"""What means "this host" on every host."""


def split_address(address: str) -> tuple[str, int]:
    """Host and port of `host:port` or `[v6]:port`."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


# -- IPv4 or IPv6 --------------------------------------------------------------


def settle_family(master: str) -> AddressFamily:
    """What Mooncake's transport uses in this process: IPv6 where the master has no IPv4 address, or MC_USE_IPV6 is set.

    It follows from the master's addresses, so that all hosts agree. To be called before Mooncake is loaded.

    Raises:
        StoreError: nobody knows the master's name; or IPv6 is needed, and Mooncake is loaded for IPv4 already.
    """
    if IPV6_SWITCH in os.environ:
        return AF_INET6
    if any(family == AF_INET for family, _ in _addresses(master)):
        return AF_INET
    if any(name in sys.modules for name in _LOADED):
        raise StoreError(
            "setup",
            None,
            f"the master at {without_password(master)} has no IPv4 address; set {IPV6_SWITCH}=1 in this process's environment",
        )
    os.environ[IPV6_SWITCH] = "1"
    return AF_INET6


def _addresses(master: str) -> list[tuple[AddressFamily, str]]:
    """Every address of the master; for a locator, of its first registry, or of anywhere."""
    if is_locator(master) and not master.startswith("etcd://"):
        return list(_ANYWHERE.items())
    host, port = split_address(endpoints(master)[0] if is_locator(master) else master)
    try:  # one question for both families: without IPv6 addresses a name server may fail to answer the one for them
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        raise StoreError("setup", None, f"nobody knows {host} ({error}); correct master_server_address") from error
    return [(family, str(address[0])) for family, _, _, _, address in found]


# -- the address of this host ------------------------------------------------


def own_address(settings: ClientSettings, *, gives_memory: bool) -> str:
    """The address by which this process joins the store, and by which others reach the memory that it gives.

    It is `local_hostname`, else vLLM's VLLM_HOST_IP, else the address that the master sees. Each host finds its own.

    Raises:
        ConfigError: other hosts cannot use `local_hostname`, and this process gives memory.
        StoreError: nobody knows the master's name, or there is no way to it.
    """
    named, master = settings.local_hostname, settings.master_server_address
    own = _found(master) if named is None else _checked(settings, named, master, gives_memory=gives_memory)
    if gives_memory and (doubt := _doubt(without_port(own), master)):
        logger.warning(
            "kvledger: this process offers its memory at %s, %s; set local_hostname to the address by which other hosts "
            "reach this host",
            own, doubt,
        )  # fmt: skip
    return own


def _doubt(host: str, master: str) -> str:
    """Why peers may not reach this process at `host`; empty without a sign of that. NAT can make any address right."""
    family = settle_family(master)
    if _stays_here(host):
        shared = is_locator(master) or _listens_beyond_loopback(split_address(master)[1])
        return "which no other host reaches, although other hosts can join the store" if shared else ""
    try:
        found = [str(address[0]) for known, *_, address in socket.getaddrinfo(host, _ANY_PORT) if known == family]
    except socket.gaierror:
        found = []
    if not found:
        return f"but this host knows no {_SHOWN[family]} address for that name"
    # Debian gives a host's own name a loopback address.
    return (
        "" if any(_stays_here(one) or _is_own(one, family) for one in found) else "which is not an address of this host"
    )


def _is_own(address: str, family: AddressFamily) -> bool:
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


def _listens_beyond_loopback(port: int) -> bool:
    """Whether a process of this host accepts connections from other hosts at the port. Asks the kernel, and sends nothing."""
    try:
        listening = [one.laddr for one in psutil.net_connections("tcp") if one.status == psutil.CONN_LISTEN]
    except OSError:  # a sandbox may hide the kernel's tables
        return False
    return any(number == port and not ipaddress.ip_address(host).is_loopback for host, number in listening)


def _found(master: str) -> str:
    """The address of this host without `local_hostname`."""
    found = local_address_towards(master)
    given = os.environ.get(HOST_IP, "").strip()
    if given in ("", found):
        return found
    family = settle_family(master)
    if _family(given) == family and _source(given, family) == given and (_stays_here(found) or not _stays_here(given)):
        return given
    logger.warning(
        "kvledger: %s = %s is no %s address of this host that others reach; it joins the store as %s",
        HOST_IP, given, _SHOWN[family], found,
    )  # fmt: skip
    return found


def _checked(settings: ClientSettings, named: str, master: str, *, gives_memory: bool) -> str:
    """`local_hostname`, if others can use it."""
    family, host = settle_family(master), without_port(named)
    fault = f"Mooncake needs an {_SHOWN[family]} address here ({IPV6_SWITCH} is for IPv6)"
    refused = gives_memory
    if _stays_here(host):
        own, masters = _way(master, family)
        if _stays_here(own):  # the whole store is on this host
            return named if _family(host) in (None, family) else _LOOPBACK[family]
        fault = "other hosts cannot reach this address"
        refused = gives_memory and own != masters
    elif _family(host) in (None, family):
        return named
    if refused:
        remedy = (
            f"{fault}, and the master is at {without_password(master)}; use the address by which that host reaches this "
            "one, or leave it out"
        )
        raise settings.written.refusal("local_hostname", remedy)
    logger.warning("kvledger: local_hostname = %s: %s", named, fault)
    return named


def local_address_towards(address: str) -> str:
    """The address of this host that the master at `address` sees; for a locator, that its registry sees.

    Raises:
        StoreError: nobody knows the master's name, or there is no way to it.
    """
    family = settle_family(address)
    own, _ = _way(address, family)
    if _stays_here(own) and not is_locator(address) and not _stays_here(split_address(address)[0]):
        # Debian gives a host's own name a loopback address. Other hosts know that name by another one.
        return _source(_ANYWHERE[family], family) or own
    return own


def _way(master: str, family: AddressFamily) -> tuple[str, str]:
    """This host's address on the way to the master, and the master's."""
    addresses = _addresses(master)
    masters = next((address for known, address in addresses if known == family), _ANYWHERE[family])
    if all(_stays_here(address) for _, address in addresses):
        masters = _LOOPBACK[family]
    own = _source(masters, family)
    if own is None:
        raise StoreError(
            "setup",
            None,
            f"this host has no {_SHOWN[family]} address that leads to the master at {without_password(master)}; "
            f"connect it, or set local_hostname (IPv6 is used if {IPV6_SWITCH}=1 is set in every process that joins the store)",
        )
    return own, masters


def _source(target: str, family: AddressFamily) -> str | None:
    """The address from which this host would send there; None if there is no way. An own address leads to itself."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((target, _ANY_PORT))  # a datagram socket: sends nothing
            return str(probe.getsockname()[0])
    except OSError as error:
        logger.debug("kvledger: no way to %s: %s", target, error)
        return None


def master_identity(master: str) -> str:
    """A text that is the same for all names of one master, as far as this host can resolve them."""
    if is_locator(master):
        return master.rpartition("@")[2]  # without a password
    try:
        address = min(address for _, address in _addresses(master))
    except StoreError:
        return master
    return f"{HostId.here().network if _stays_here(address) else address} {split_address(master)[1]}"


def addresses_on_this_host(master: str) -> set[str]:
    """Those addresses of a master at host:port that belong to this host. Raises StoreError for an unknown name."""
    return {one for family, one in _addresses(master) if _stays_here(one) or _source(one, family) == one}


def without_port(named: str) -> str:
    """The host of `host`, `host:port`, `v6`, `[v6]` or `[v6]:port`."""
    if named.startswith("["):
        return named[1:].partition("]")[0]
    return named.partition(":")[0] if named.count(":") == 1 else named


def _family(host: str) -> AddressFamily | None:
    """Of an address; None for a name."""
    return AF_INET6 if ":" in host else AF_INET if _IPV4.fullmatch(host) else None


def _stays_here(host: str) -> bool:
    return _HERE.fullmatch(host) is not None


# -- whether the master answers --------------------------------------------


def check_master(address: str, timeout_s: float) -> None:
    """Raise StoreError unless something at `address` answers like a Mooncake master within `timeout_s`.

    Behind a locator only Mooncake itself finds the master. It asks etcd for 100 s, so etcd must at least be there.
    """
    if is_locator(address):
        _check_registry(address, timeout_s)
        return
    remedy = "start the master there, or correct master_server_address"
    try:
        answer = _probe(address, timeout_s)
    except TimeoutError as error:
        raise StoreError(
            "setup",
            None,
            f"nothing at {address} answered as a Mooncake master within {timeout_s:g} s; is the port its RPC port (not "
            f"its metrics or metadata port)? {remedy}",
        ) from error
    except OSError as error:
        if address.startswith("["):
            remedy += " (it listens on IPv6 if started with --rpc_address=::)"
        raise StoreError("setup", None, f"no Mooncake master at {address} ({error}); {remedy}") from error
    if answer.startswith(b"HTTP/"):
        raise StoreError("setup", None, f"{address} is an HTTP server, not the master's RPC port; {remedy}")


def _check_registry(locator: str, timeout_s: float) -> None:
    if not locator.startswith("etcd://"):
        return
    failures = []
    for endpoint in endpoints(locator):
        try:
            with socket.create_connection(split_address(endpoint), timeout=timeout_s):
                return
        except OSError as error:
            failures.append(f"{endpoint}: {error}")
    raise StoreError(
        "setup", None, f"no etcd at {locator} ({'; '.join(failures)}); start it, or correct master_server_address"
    )


def master_answers(address: str, timeout_s: float) -> bool:
    """Whether a master at `address` answers within `timeout_s`; opening and closing the connection is no answer."""
    try:
        answer = _probe(address, timeout_s)
    except OSError:
        return False
    return bool(answer) and not answer.startswith(b"HTTP/")


def _probe(address: str, timeout_s: float) -> bytes:
    """Ask for a function that does not exist; answers what comes back, nothing if the connection is closed instead."""
    timeout_s = min(timeout_s, _LONGEST_PROBE_S)
    deadline = running_time() + timeout_s
    with socket.create_connection(split_address(address), timeout=timeout_s) as connection:
        connection.sendall(_PROBE)
        connection.settimeout(max(0.05, deadline - running_time()))
        await_bytes(connection)
        return connection.recv(64)
