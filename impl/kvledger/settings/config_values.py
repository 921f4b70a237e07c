"""Parsers of single values: each takes a raw value and answers the typed one, or says what would do instead.

What may live here: rules about one value alone. What must fit together is checked in `consistency.py`.
Files, charts, shells and vLLM's flags write one value in many ways (64, 64.0, "64"; true, "True", on), so a parser takes
every way that has one meaning only.
"""

import contextlib
import difflib
import json
import math
import re
from collections.abc import Callable

from kvledger.settings.paths import folder_path
from kvledger.settings.secret_text import MAKE_ONE, is_secret_itself

P2P_HANDSHAKE = "P2PHANDSHAKE"
UPGRADE_WORD = " to "
AUTO, OFF = "auto", "off"
LOCATOR_SCHEMES = ("etcd", "k8s", "redis")
ENDLESS = 10**9
"""A larger time or count means "never" or "no limit", and gets this value. The system's timers and C's integers can hold it."""
SHORTEST_S = 0.001
"""A shorter time that is not 0 gets this value, so that no loop spins."""

_SIZE_UNITS = {"": 0, "b": 0} | {
    letter + rest: power for power, letter in enumerate("kmgt", 1) for rest in ("", "b", "i", "ib")
}
# With an exponent, because Helm writes 1073741824 as 1.073741824e+09.
_SIZE = re.compile(r"(\d{1,30}(?:\.\d{1,30})?(?:e\+?\d\d?)?)\s*([a-z]*)", re.ASCII)
_HOST_PORT = re.compile(r"(\[[0-9A-Fa-f:.%]+\]|[A-Za-z0-9._-]+):(\d{1,5})", re.ASCII)
_METADATA_URL = re.compile(r"(?:(?:http|https|etcd|redis)://)?([^/\s]+)(?:/\S*)?", re.ASCII)
_HOST = re.compile(r"[A-Za-z0-9._:\[\]%-]+", re.ASCII)


class UnusableError(Exception):
    """A value that cannot be used; carries the remedy."""


# Takes the raw value; answers the typed one or raises UnusableError.
Parser = Callable[[object], object]

_FLAGS = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}


def is_empty(raw: object) -> bool:
    return raw is None or (isinstance(raw, str) and not raw.strip())


def flag(raw: object) -> object:
    known = _FLAGS.get(str(raw).strip().lower())
    if known is None:
        raise UnusableError("use true or false")
    return known


def text(raw: object) -> object:
    if isinstance(raw, float):
        # 1.10 has already become 1.1: nobody can tell what was written.
        raise UnusableError("""write this number as text: "1.10" in a file, '"1.10"' (both quotes) in a shell""")
    if isinstance(raw, int) and not isinstance(raw, bool):
        return str(raw)
    if raw is None:
        return ""
    if not isinstance(raw, str):
        raise UnusableError("use text, in quotes")
    return raw.strip()


def folder(raw: object) -> object:
    """A path as it was written, or the path of a `file:` address."""
    written = str(text(raw))
    try:
        path = folder_path(written)
    except ValueError as error:
        raise UnusableError(str(error)) from error
    return str(path) if written.startswith("file:") else written


def secret_path(raw: object) -> object:
    """An empty value is usually a shell variable that is not set. It must not switch encryption off."""
    if is_empty(raw):
        raise UnusableError(
            "the value is empty; name the secret's file, or remove the setting to store KV without encryption"
        )
    path = str(text(raw))
    if is_secret_itself(path):
        raise UnusableError(
            "no file has this name, and it looks like a secret; give the path of a file that holds the secret. "
            f"Others may have seen the value, so {MAKE_ONE}"
        )
    return path


def store_secret(raw: object) -> object:
    """`auto`, `off`, or the path of a secret's file."""
    word = str(raw).strip().lower()
    if word == AUTO:
        return AUTO
    if _FLAGS.get(word) is False:  # YAML turns off into false
        return OFF
    if is_empty(raw) or word in _FLAGS:
        raise UnusableError(f"name the secret's file, or use {AUTO!r} or {OFF!r}")
    return secret_path(raw)


def optional(parse: Parser) -> Parser:
    """An empty value means: not set."""
    return lambda raw: None if is_empty(raw) else parse(raw)


def choice(*allowed: str) -> Parser:
    def parse(raw: object) -> object:
        word = str(raw).strip().lower()
        if word not in allowed and word in _FLAGS:
            word = "on" if _FLAGS[word] else "off"  # YAML turns on and off into true and false
        if word in allowed:
            return word
        near = difflib.get_close_matches(word, allowed, n=1)
        hint = f"; did you mean {near[0]!r}?" if near else ""
        raise UnusableError(f"use one of {', '.join(map(repr, allowed))}{hint}")

    return parse


def size(*, at_least: int = 1) -> Parser:
    def parse(raw: object) -> object:
        value = _size_value(raw)
        if value < at_least:
            raise UnusableError(f"use at least {at_least} bytes")
        if value >= 1 << 60:
            raise UnusableError("use a size below 1 EiB")
        return value

    return parse


def size_or_auto(raw: object) -> object:
    if str(raw).strip().lower() == AUTO:
        return AUTO
    try:
        return size(at_least=0)(raw)
    except UnusableError as error:
        raise UnusableError(f"{error}, or {AUTO!r}") from None


def _size_value(raw: object) -> int:
    remedy = "use a whole number of bytes or a string such as '512MB', '4GiB', '80GB' or '1TB'"
    match = _SIZE.fullmatch(format(raw, "f") if isinstance(raw, float) else str(raw).strip().lower())
    if match is None or match[2] not in _SIZE_UNITS:
        raise UnusableError(remedy)
    value = int(match[1]) if match[1].isdigit() else float(match[1])
    scale = 1024 ** _SIZE_UNITS[match[2]]
    if scale == 1 and value != int(value):
        raise UnusableError(f"this is not a whole number of bytes; {remedy}")
    return int(value * scale)


def count(*, at_least: int, at_most: float = math.inf) -> Parser:
    def parse(raw: object) -> object:
        value = _number_value(raw)
        if not value.is_integer():
            raise UnusableError("use a whole number")
        if value < at_least:
            raise UnusableError(f"use {at_least} or more")
        if value > at_most:
            raise UnusableError(f"use {at_most} or less")
        return min(int(value), ENDLESS)

    return parse


def number(*, may_be_0: bool = False, at_most: float = math.inf) -> Parser:
    def parse(raw: object) -> object:
        value = _number_value(raw)
        if not math.isfinite(value):
            raise UnusableError("use a finite number")
        if value < 0 or (value == 0 and not may_be_0):
            raise UnusableError("use 0 or more" if may_be_0 else "use a number above 0")
        if value > at_most:
            raise UnusableError(f"use {at_most:g} or less")
        return value

    return parse


def seconds(*, may_be_0: bool = False) -> Parser:
    checked = number(may_be_0=may_be_0)

    def parse(raw: object) -> object:
        value = _number_value(checked(raw))
        return value and min(max(value, SHORTEST_S), float(ENDLESS))

    return parse


def _number_value(raw: object) -> float:
    if isinstance(raw, int | float | str) and not isinstance(raw, bool):
        try:
            return float(raw)
        except OverflowError:
            return math.inf
        except ValueError:
            pass
    raise UnusableError("use a number")


def master_addresses(raw: object) -> object:
    """A `master_address`, or "OLD to NEW" for an upgrade of the store."""
    old, word, new = " ".join(str(raw).split()).partition(UPGRADE_WORD)
    if not word:
        return master_address(raw)
    if not _is_host_port(old):
        # Behind a locator only Mooncake can look for the master, and the whole process stands still meanwhile.
        raise UnusableError(
            "before 'to', use host:port of the old master; of a high-availability cluster, name its leader"
        )
    if old == master_address(new):
        raise UnusableError("name two different masters, or only one")
    return f"{old}{word}{new}"


def master_address(raw: object) -> object:
    """host:port of one master, or the locator of the masters of a high-availability cluster."""
    text = raw.strip() if isinstance(raw, str) else ""
    scheme, separator, rest = text.partition("://")
    if not separator:
        if _is_host_port(text):
            return text
    elif scheme == "etcd":
        if all(_is_host_port(one) for one in endpoints(text)):
            return text
    elif scheme in LOCATOR_SCHEMES and re.fullmatch(r"\S+", rest):
        return text
    raise UnusableError(
        "use host:port, for example '10.0.0.7:50051', or the locator of a high-availability cluster: "
        "'etcd://10.0.0.7:2379;10.0.0.8:2379', 'k8s://…' or 'redis://…', as its masters were started with; "
        "for an upgrade of the store, use 'OLD to NEW'"
    )


def is_locator(address: str) -> bool:
    """Whether this names a registry where the leading master is found, not a master."""
    return "://" in address


def endpoints(locator: str) -> list[str]:
    """What stands between the semicolons (or commas) of a locator."""
    return re.split("[;,]", locator.partition("://")[2])


def _is_host_port(text: str) -> bool:
    match = _HOST_PORT.fullmatch(text)
    return match is not None and 1 <= int(match[2]) <= 65535


def master_http(raw: object) -> object:
    return _auto_off_or_address(raw, "host:port of the master's --metrics_port, for example '10.0.0.7:9003'")


def metrics_address(raw: object) -> object:
    return _auto_off_or_address(raw, "a free host:port of this host, for example '127.0.0.1:28000'")


def _auto_off_or_address(raw: object, address: str) -> str:
    word = str(raw).strip().lower()
    if word in _FLAGS:
        return "auto" if _FLAGS[word] else "off"
    if word == "auto" or _is_host_port(word):
        return word
    raise UnusableError(f"use 'auto', 'off', or {address}")


def metadata_server(raw: object) -> object:
    text = raw.strip() if isinstance(raw, str) else ""
    if text.upper() == P2P_HANDSHAKE:
        return P2P_HANDSHAKE
    match = _METADATA_URL.fullmatch(text)
    if match is None or not all(_is_host_port(one) for one in re.split("[;,]", match[1])):
        raise UnusableError(
            f"use {P2P_HANDSHAKE!r} (needs no server) or an address like 'http://10.0.0.7:8080/metadata'"
        )
    return text


def hostname(raw: object) -> object:
    if not isinstance(raw, str) or _HOST.fullmatch(raw.strip()) is None:
        raise UnusableError("use this host's name or address as its peers reach it, optionally with :port")
    return raw.strip()


def device_names(raw: object) -> object:
    """A variable holds the list as JSON, because one entry may contain commas."""
    if isinstance(raw, str):
        with contextlib.suppress(ValueError, RecursionError):
            raw = json.loads(raw)
    if isinstance(raw, list | tuple) and raw and all(isinstance(name, str) and name.strip() for name in raw):
        return tuple(name.strip() for name in raw)
    raise UnusableError('use a JSON list with the devices of GPU 0, GPU 1 and so on: ["mlx5_0", "mlx5_1,mlx5_2"]')


def call_names(raw: object) -> object:
    """A list, that list as JSON, or names with commas between them."""
    if is_empty(raw):
        return ()
    if isinstance(raw, str):
        written = raw
        try:
            raw = json.loads(written)
        except (ValueError, RecursionError):
            raw = [name for name in written.split(",") if name.strip()]
    if isinstance(raw, list | tuple) and all(map(_is_call_name, raw)):
        return tuple(name.strip() for name in raw)
    raise UnusableError(
        "use names of worker methods, or module.qualname of functions, as a JSON list or separated by commas: "
        '["is_alive", "my_trainer.probes.free_memory"]'
    )


def _is_call_name(name: object) -> bool:
    """All lambdas of one scope have the same name, so a listed probe could hide a lambda that writes weights."""
    return isinstance(name, str) and all(part.isidentifier() or part == "<locals>" for part in name.strip().split("."))


def tenant(raw: object) -> object:
    """As in-tree: null and blank mean the default tenant."""
    return text(raw) or "default"
