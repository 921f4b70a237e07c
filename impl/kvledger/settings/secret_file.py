"""Reads the file that `secret_file` names. No message of this module shows any of the file's content.

The file has one secret, as hex, as base64 or as raw bytes. While a secret is being changed, the file has two lines: the new secret,
and then the old secret.
"""

import base64
import binascii
import codecs
import logging
import os
import stat

from kvledger.errors import ConfigError
from kvledger.secret import SECRET_BYTES, Secret
from kvledger.settings.config import Settings

logger = logging.getLogger(__name__)

FILE_LIMIT = 4096
MOST_SECRETS = 2
MAKE_ONE = "make a secret with `kvledger secret new FILE`"


class _UnusableError(Exception):
    """The text is the cause and the remedy."""


def read_secrets(settings: Settings) -> tuple[Secret, ...]:
    """The secret that writes comes first. Empty if `secret_file` is not set.

    Raises:
        ConfigError: the file cannot be read, or has no good secret.
    """
    if settings.secret_file is None:
        return ()
    try:
        materials = _materials(_content(os.path.expanduser(settings.secret_file)))
    except _UnusableError as error:
        source = settings.sources.get("secret_file", "default")
        raise ConfigError("secret_file", settings.secret_file, str(error), source) from None
    return tuple(dict.fromkeys(map(Secret, materials)))


def _content(path: str) -> bytes:
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            if not stat.S_ISREG(mode):
                raise _UnusableError("this is no regular file; name a file that every process of the engine can read")
            content = file.read(FILE_LIMIT + 1)
    except OSError as error:
        raise _UnusableError(f"the file cannot be read ({error.strerror}); correct the path, or {MAKE_ONE}") from None
    if len(content) > FILE_LIMIT:
        raise _UnusableError(f"the file has more than {FILE_LIMIT} bytes, so it is no secret; {MAKE_ONE}")
    if mode & stat.S_IROTH:
        logger.warning("kvledger: every user can read secret_file = %r; run `chmod o-r` on that file", path)
    return content


def _materials(content: bytes) -> list[bytes]:
    text = _as_text(content)
    if text is None:
        return [_long_enough(content)]
    lines = [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
    if not lines:
        raise _UnusableError(f"the file is empty; {MAKE_ONE}")
    if any(len(_decoded(line) or b"") < SECRET_BYTES for line in lines):
        lines = ["".join(lines)]  # `xxd -p` and `base64` wrap one secret into several lines
    if len(lines) > MOST_SECRETS:
        raise _UnusableError(
            f"the file has {len(lines)} secrets; keep only the new secret, and below it the old secret"
        )
    materials = [_decoded(line) for line in lines]
    if None in materials:
        raise _UnusableError(f"the file's text is neither hex nor base64, and a password is too weak; {MAKE_ONE}")
    return [_long_enough(material or b"") for material in materials]


def _as_text(content: bytes) -> str | None:
    """None for raw bytes."""
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        return content.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError:
        return None


def _decoded(line: str) -> bytes | None:
    """Hex comes first, because each hex text is base64, too."""
    try:
        return bytes.fromhex(line)
    except ValueError:
        padded = line + "=" * (-len(line) % 4)
    try:
        return base64.b64decode(padded.replace("-", "+").replace("_", "/"), validate=True)
    except (binascii.Error, ValueError):
        return None


def _long_enough(material: bytes) -> bytes:
    if len(material) < SECRET_BYTES:
        raise _UnusableError(f"the secret has {len(material)} bytes, and needs at least {SECRET_BYTES}; {MAKE_ONE}")
    return material
