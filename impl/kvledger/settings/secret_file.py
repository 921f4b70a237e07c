"""Reads the files that `secret_file` and `store_secret` name. `secret_text.py` parses their content."""

import os
import shlex
import stat
from pathlib import Path
from typing import NamedTuple

from kvledger.errors import ConfigError
from kvledger.runtime import place
from kvledger.secret import Secret
from kvledger.settings.config import Settings
from kvledger.settings.config_values import AUTO
from kvledger.settings.releases import check_cryptography
from kvledger.settings.secret_text import MAKE_ONE, BadSecretError, parse, shown_path

FILE_LIMIT = 4096
_WITH_SECRET = (
    "create a secret once, copy the file to the host of each engine, and name it there:\n"
    "    kvledger secret new ~/kvledger.secret\n"
    "    export KVLEDGER_STORE_SECRET=~/kvledger.secret\n"
)
_OR_WITHOUT = (
    "or, if you trust everybody who can reach the master, do without a secret:\n    export KVLEDGER_STORE_SECRET=off"
)
_DANGER = "anyone who can reach your Mooncake master could read and forge this engine's KV"
_NEEDS_A_SECRET = f"{_DANGER}. Either {_WITH_SECRET}{_OR_WITHOUT}"
_DIRECT_NEEDS_OFF = (
    f"{_DANGER}, and direct transfers cannot encrypt it. Either remove transfer_mode, {_WITH_SECRET}{_OR_WITHOUT}"
)


def read_secrets(settings: Settings) -> tuple[Secret, ...]:
    """The secret that writes comes first. Empty if `secret_file` is not set.

    Raises:
        ConfigError: the file cannot be read, or has no good secret.
    """
    return _secrets_in(settings.secret_file, "secret_file", settings)


def read_store_secrets(settings: Settings) -> tuple[Secret, ...]:
    """The same for the file of `store_secret`. Empty if it names none, or if `secret_file` overrides it."""
    return _secrets_in(settings.store_secret_file, "store_secret", settings)


def _secrets_in(path: str | None, setting: str, settings: Settings) -> tuple[Secret, ...]:
    if path is None:
        return ()
    try:
        return tuple(map(Secret, read_materials(path)))
    except BadSecretError as error:
        cause = str(error)
    # Raised out here, so that no chained exception carries the path or the content.
    raise ConfigError(setting, shown_path(path), cause, settings.sources.get(setting, "default"))


def check_secret_is_chosen(settings: Settings) -> None:
    """Raise ConfigError if an engine with Mooncake's client would save plain KV on the user's master without being told to.

    A secret that each host made for itself would silently end the sharing between hosts.
    """
    if not settings.uses_local_store and settings.secret_file is None and settings.store_secret == AUTO:
        raise settings.refusal("store_secret", _DIRECT_NEEDS_OFF if settings.asks_for_direct else _NEEDS_A_SECRET)


def check_can_encrypt(settings: Settings, *, only_with_file: bool = False) -> None:
    """Raise ConfigError if an engine with these settings would encrypt, and this host lacks a safe file or the package for that.

    Only this check refuses a file that is open to all users, so commands can still change it, and remove what it has encrypted.
    """
    has_file = read_secrets(settings) or read_store_secrets(settings)
    if (exposure := _exposure(settings.named_secret_file)) and exposure.is_refused:
        raise settings.refusal("store_secret" if settings.secret_file is None else "secret_file", exposure.text)
    if has_file or (settings.uses_own_secret and not (only_with_file or settings.asks_for_direct)):
        try:
            from cryptography import __version__ as version
        except ImportError:
            check_cryptography(None)
        else:
            check_cryptography(version)


def read_materials(path: str) -> list[bytes]:
    """The bytes of each secret in the file. Raises BadSecretError."""
    try:
        path = os.path.expanduser(path)
        if not stat.S_ISREG(os.stat(path).st_mode):  # a pipe would make the start wait, and serves only one reader
            raise BadSecretError(
                "this is a directory, a pipe or a device; name a regular file that every process of the engine can read"
            )
        with open(path, "rb") as file:
            content = file.read(FILE_LIMIT + 1)
    except PermissionError:
        raise BadSecretError(
            f"user {os.geteuid()} may not read the file; give the file to this user or to one of its groups"
        ) from None
    except OSError as error:
        raise BadSecretError(f"the file cannot be read ({error.strerror}); correct the path, or {MAKE_ONE}") from None
    if len(content) > FILE_LIMIT:
        raise BadSecretError(f"the file has more than {FILE_LIMIT} bytes, so it is no secret; {MAKE_ONE}")
    return parse(content)


def permission_warnings(path: str | None) -> list[str]:
    """A warning if all users can read or change the file."""
    exposure = _exposure(path)
    return [] if exposure is None else [exposure.text]


class _Exposure(NamedTuple):
    """A secret's file is open to all users. The text is the cause and the remedy."""

    text: str
    is_refused: bool


def _exposure(path: str | None) -> _Exposure | None:
    if path is None:
        return None
    file = Path(os.path.realpath(os.path.expanduser(path)))
    try:
        mode = file.stat().st_mode
        is_reachable = all(folder.stat().st_mode & stat.S_IXOTH for folder in file.parents)
        is_read_only = bool(os.statvfs(file).f_flag & os.ST_RDONLY)
    except OSError:  # whoever reads the file reports that
        return None
    if not (is_reachable and mode & (stat.S_IROTH | stat.S_IWOTH)):
        return None
    cause = f"every user can {'read' if mode & stat.S_IROTH else 'change'} the secret in {path}"
    # Kubernetes and Docker mount secrets with such modes. Only the container's users get there, and they cannot run `chmod`.
    if is_read_only or (place.is_mount_point(file) and not mode & stat.S_IWOTH):
        remedy = "run `chmod o-rw` on the original, or in Kubernetes give its volume defaultMode 0440"
        return _Exposure(f"{cause}; {remedy}", is_refused=False)
    name = shlex.quote(str(file))
    remedy = (
        f"run `chmod o-rw {name}`. If others may have seen or changed it, then run `kvledger secret rotate {name}` and "
        f"`kvledger secret retire {name}`"
    )
    return _Exposure(f"{cause} (mode {stat.S_IMODE(mode):04o}), so an engine refuses it; {remedy}", is_refused=True)
