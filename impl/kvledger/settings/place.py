"""Which settings and which store the processes of one engine use. The process that starts the engine decides.

vLLM passes `kv_connector_extra_config` to every process of an engine, and the environment only to some of them. So the first
process writes all settings there. A rank does not read them again from its own environment.
"""

import dataclasses
import ipaddress
import logging
import os
import secrets
import socket
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kvledger.errors import ConfigError, UnsupportedError, without_password
from kvledger.keys import fingerprint
from kvledger.settings.config import Settings
from kvledger.settings.loading import MOONCAKE_VARIABLES, load_settings

logger = logging.getLogger(__name__)

DECIDED = "decided"
"""The key of what was decided, in `kv_connector_extra_config`. Users do not write it."""
_OF_EACH_HOST = "local_hostname"
"""The one setting that another host cannot take over."""
_PROGRAM = secrets.token_hex(8)
_USE_A_MASTER = (
    "start a Mooncake master that all hosts reach, and set MOONCAKE_MASTER=HOST:PORT on each host "
    "(docs/guides/hosts.md#start-the-store)"
)


@dataclass(frozen=True, slots=True)
class HostId:
    """A host as the network sees it: processes with equal `network` reach each other on loopback."""

    host: str
    network: str

    @classmethod
    def here(cls) -> "HostId":
        """This process's place. Containers of one host have a network each, or share the host's."""
        host = socket.gethostname()
        try:
            boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
            return cls(host, f"{boot}-{os.stat('/proc/self/ns/net').st_ino}")
        except OSError:  # a sandbox may hide these files; a container's name then stands for its network
            return cls(host, host)


@dataclass(frozen=True, slots=True)
class Joined:
    """The store that a process has joined."""

    master: str | None
    is_local: bool
    """Whether kvledger started the store. Its address is valid on one network only."""
    place: HostId


def check_one_store(own: Joined, ranks: Iterable[Joined]) -> None:
    """The ranks save into the store that the scheduler asks.

    Raises:
        ConfigError: a rank has joined another store, so no lookup would ever find what it saves.
        UnsupportedError: the reason is only that the engine spans hosts, and has no master.
    """
    for rank in ranks:
        if own.is_local or rank.is_local:
            one = (own.is_local, own.master, own.place.network) == (rank.is_local, rank.master, rank.place.network)
        else:
            one = True
            if own.master != rank.master:  # two names of one master, as far as anybody can tell here
                logger.warning(
                    "kvledger: the scheduler asks the store at %s, a rank uses %s",
                    without_password(own.master), without_password(rank.master),
                )  # fmt: skip
        if not one:
            spans_hosts = own.is_local and rank.is_local and own.place.network != rank.place.network
            raise (UnsupportedError if spans_hosts else ConfigError)(
                "master_server_address",
                rank.master,
                f"a rank on {rank.place.host} uses this store, and the scheduler on {own.place.host} asks "
                f"{without_password(own.master)}; {_how_to_join(own, rank)}",
                f"the environment on {rank.place.host}",
            )


def _how_to_join(own: Joined, rank: Joined) -> str:
    if not (own.is_local and rank.is_local):
        return (
            "only one of them has the master's address: set MOONCAKE_MASTER=HOST:PORT on each host, or write "
            '"master_server_address" into kv_connector_extra_config (docs/guides/hosts.md#start-the-store)'
        )
    if own.place.network != rank.place.network:
        return f"a local store serves one host, so {_USE_A_MASTER}"
    return "these are two local stores of one host: give both processes the same user and the same embedded_dir"


def check_hosts(settings: Settings, parallel: Any) -> str | None:
    """Whether the local store can serve the hosts that vLLM will use. Returns a warning, or None if all is well.

    `parallel` is vLLM's `ParallelConfig`, or its `EngineArgs`.
    """
    if not settings.uses_local_store:
        return None
    if _nodes_of_one_engine(parallel) > 1 and not is_loopback(parallel.master_addr):
        return (
            f"--nnodes {parallel.nnodes} may put the ranks of one engine on several hosts, and a local store serves one "
            f"host. Such an engine serves without the store. For several hosts, {_USE_A_MASTER}"
        )
    if _ray_places_ranks(parallel):
        return (
            "Ray may put ranks on other hosts, and a local store serves only this host. Such an engine serves "
            f"without the store. For several hosts, {_USE_A_MASTER}"
        )
    if _has_engines_elsewhere(parallel):
        return (
            "data parallel engines on other hosts cannot reach this host's local store, so each host hits only what it "
            f"has computed itself. To share between hosts, {_USE_A_MASTER}"
        )
    return None


def _engines_here(parallel: Any) -> int:
    """How many of the data parallel engines this command starts. `EngineArgs` may leave that to vLLM."""
    if parallel.data_parallel_size_local is not None:
        return int(parallel.data_parallel_size_local)
    if parallel.data_parallel_external_lb or parallel.data_parallel_rank is not None:
        return 1
    return max(1, int(parallel.data_parallel_size // parallel.nnodes))


def _nodes_of_one_engine(parallel: Any) -> int:
    groups_of_nodes = max(1, parallel.data_parallel_size // max(1, _engines_here(parallel)))
    return int(parallel.nnodes // groups_of_nodes)


def _ray_places_ranks(parallel: Any) -> bool:
    """Ray chooses the hosts later, so the arguments do not tell whether there are several."""
    ranks = parallel.tensor_parallel_size * parallel.pipeline_parallel_size * parallel.prefill_context_parallel_size
    if parallel.data_parallel_backend == "ray":
        return bool(ranks * parallel.data_parallel_size > 1)
    return bool(parallel.distributed_executor_backend == "ray" and ranks > 1)


def _has_engines_elsewhere(parallel: Any) -> bool:
    if hasattr(parallel, "data_parallel_address"):
        first_host = parallel.data_parallel_address or parallel.master_addr
    else:
        first_host = parallel.data_parallel_master_ip
    return _engines_here(parallel) < parallel.data_parallel_size and not is_loopback(first_host)


def is_loopback(host: str) -> bool:
    """Processes that meet at such an address are all on one host."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.rpartition(".")[2] == "localhost"


def _this_process() -> str:
    """Process ids repeat on other hosts, and a forked process has its parent's `_PROGRAM`."""
    return f"{_PROGRAM}-{os.getpid()}"


def _given(extra_config: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in extra_config.items() if name != DECIDED}


def _decision(extra_config: Mapping[str, Any]) -> dict[str, Any] | None:
    """What was decided, unless the user has changed the configuration since: a program may reuse it for another engine."""
    made, given = extra_config.get(DECIDED), fingerprint(_given(extra_config))
    return made if made is not None and made.get("given", given) == given else None


def decided(extra_config: Mapping[str, Any], environ: Mapping[str, str]) -> dict[str, Any]:
    """The extra configuration that every process of the engine obeys, whatever its own environment says.

    Raises:
        ConfigError: a setting that cannot be used, from any source.
    """
    made, given = _decision(extra_config), _given(extra_config)
    if made is not None and made.get("process") != _this_process():  # the same process may have a new environment
        return dict(extra_config)
    settings = load_settings(given, environ)
    if "@" in (settings.master_server_address or ""):
        return given  # a password: vLLM logs this configuration, and other users can read a command line
    made = {
        "place": dataclasses.asdict(HostId.here()),
        "process": _this_process(),
        "given": fingerprint(given),
        "values": {name: getattr(settings, name) for name in settings.sources},
        "sources": dict(settings.sources),
        "ignored": list(settings.ignored),
    }
    return {**given, DECIDED: made}


def decide_in(extra_config: dict[str, Any], environ: Mapping[str, str]) -> None:
    """`decided`, written into the dictionary that vLLM passes on."""
    new = decided(extra_config, environ)
    extra_config.pop(DECIDED, None)
    extra_config.update(new)


def is_decided_here(extra_config: Mapping[str, Any]) -> bool:
    """Whether this is the process that starts the engine. vLLM changes the parallel sizes in some later processes."""
    made = _decision(extra_config)
    return made is not None and made.get("process") == _this_process()


def settings_here(extra_config: Mapping[str, Any], environ: Mapping[str, str]) -> Settings:
    """The engine's settings in this process: what was decided, or else what all sources say here.

    Raises:
        ConfigError: a setting that cannot be used.
    """
    made = _decision(extra_config)
    if made is None:
        return load_settings(_given(extra_config), environ)
    values, place = dict(made["values"]), HostId(**made["place"])
    own: dict[str, str] = {}
    if HostId.here().network != place.network:
        values.pop(_OF_EACH_HOST, None)
        names = {"KVLEDGER_LOCAL_HOSTNAME", *(v for v, name in MOONCAKE_VARIABLES.items() if name == _OF_EACH_HOST)}
        own = {name: value for name, value in environ.items() if name in names}
    return load_settings(values, own, made)


def check_store_is_here(extra_config: Mapping[str, Any], settings: Settings) -> None:
    """Raise UnsupportedError if this process would start a second local store, on another host than the engine's first."""
    made, here = _decision(extra_config), HostId.here()
    if made is not None and settings.uses_local_store and made["place"]["network"] != here.network:
        raise UnsupportedError(
            "master_server_address",
            None,
            f"this engine has processes on {made['place']['host']} and on {here.host}, and a local store serves one host; "
            + _USE_A_MASTER,
        )
