"""What `kvledger doctor` says about the eviction flags of a master that kvledger has not started.

Masters of Mooncake 0.3.13 and 0.3.14 show these flags on no HTTP page. So only the command line of a master on this host tells.
"""

import contextlib
import itertools
import os
from collections.abc import Iterator
from pathlib import Path

from kvledger.local_store.master import EVICTION_FLAGS, EVICTION_RATIO, WATERMARK
from kvledger.mooncake.host.addresses import addresses_on_this_host, split_address
from kvledger.settings.config_values import is_locator
from kvledger.settings.storage import DEFAULT_RPC_PORT

_WATERMARK_FLAG = "eviction_high_watermark_ratio"
_RATIO_FLAG = "eviction_ratio"
_DEFAULTS = {_WATERMARK_FLAG: "0.9", _RATIO_FLAG: "0.05", "port": str(DEFAULT_RPC_PORT)}
_OVERRIDING = frozenset({"flagfile", "fromenv", "tryfromenv"})
"""These flags bring in values that may replace those of the command line."""
_REMEDY = (
    f"restart the master with {' '.join(EVICTION_FLAGS)}; that empties the store's memory "
    "(docs/start/migrate.md#the-masters-eviction-flags)"
)


def describe(master: str) -> str:
    """The text of a finding. A warning begins with "but"."""
    found = [] if is_locator(master) else list(_evictions(master))
    if len(found) != 1:
        return (
            "but the master's eviction flags were not checked, because no command line on this host shows them; "
            f"the master logs them at startup. If it has Mooncake's defaults, {_REMEDY}"
        )
    watermark, ratio = found[0]
    has = f"the master has --{_WATERMARK_FLAG}={watermark:g} --{_RATIO_FLAG}={ratio:g}"
    if watermark > WATERMARK:
        return f"but {has}, so a full store can refuse saves before it evicts. To avoid that, {_REMEDY}"
    if ratio < EVICTION_RATIO:
        return f"but {has}, so it spends CPU time on many small evictions. To avoid that, {_REMEDY}"
    return f"{has}, so it evicts before the store is full"


def _evictions(master: str) -> Iterator[tuple[float, float]]:
    """The watermark and the ratio of each process that may be this master."""
    addresses = addresses_on_this_host(master)
    if not addresses:
        return
    host, port = split_address(master)
    for given in _flags_of_masters():
        flags = given if given.get("config_path") else _DEFAULTS | given  # the command line wins over that file
        listens_there = flags.get("rpc_address") in {None, "0.0.0.0", "::", host, *addresses}
        with contextlib.suppress(KeyError, ValueError):
            its_port = int(flags.get("rpc_port", 0)) or int(flags["port"])
            if listens_there and its_port == port and _OVERRIDING.isdisjoint(flags):
                yield float(flags[_WATERMARK_FLAG]), float(flags[_RATIO_FLAG])


def _flags_of_masters() -> Iterator[dict[str, str]]:
    """Leaves out masters in another container's network. Unlike ns/net, net/tcp also identifies that of another user."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has ended, or is hidden
            is_master = (process / "comm").read_bytes() == b"mooncake_master\n"
            if is_master and (process / "net/tcp").samefile("/proc/self/net/tcp"):
                yield _parse(os.fsdecode((process / "cmdline").read_bytes()).split("\0"))


def _parse(arguments: list[str]) -> dict[str, str]:
    """The master takes one dash or two, dashes for underscores, and a space for the equals sign. The last value wins."""
    flags = {}
    for argument, following in itertools.pairwise(arguments):
        if argument.startswith("-"):
            name, equals, value = argument.lstrip("-").partition("=")
            flags[name.replace("-", "_")] = value if equals else following
    return flags
