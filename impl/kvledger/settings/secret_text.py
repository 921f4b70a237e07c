"""The content of a secret's file. No message of this module shows any part of a secret.

A file has one secret, as raw bytes or as one line of hex or base64. While a secret is being changed, the file has two lines: the
new secret, and then the old secret. Any other file is refused: read as another secret, it would lose all that is stored.
"""

import base64
import itertools
import os
import re
import string
from collections.abc import Iterable

from kvledger.secret import SECRET_BYTES

MAKE_ONE = "make a secret with `kvledger secret new FILE`"
_KEEP_IT = (
    "to keep a secret that is in use, save the file as UTF-8, join the lines of a wrapped secret, and remove comments, "
    f"quotes, colons, spaces and a leading 0x. Otherwise {MAKE_ONE}"
)
HIDDEN = "…"
MOST_SECRETS = 2

_PRINTABLE = frozenset(string.printable.encode())
_ENCODED = re.compile(r"[A-Za-z0-9+/_-]{32,}=*")
"""A long run of hex or base64."""
_FEWEST_DIFFERENT_BYTES = 16
"""32 random bytes have about 30 different values. Fewer than 16 occur less than once in 10^12 secrets."""


class BadSecretError(Exception):
    """The text is the cause and the remedy."""


def parse(content: bytes) -> list[bytes]:
    """The bytes of each secret in a file. Raises BadSecretError."""
    if not _is_text(content):
        return [_checked(_without_final_newline(content), "the file", MAKE_ONE)]
    try:
        lines = content.decode("utf-8-sig").splitlines()
    except UnicodeDecodeError:
        raise BadSecretError(f"the file is neither random bytes nor UTF-8 text; {_KEEP_IT}") from None
    materials = [_secret_in(line.strip(), f"line {number}") for number, line in enumerate(lines, 1) if line.strip()]
    if not materials:
        raise BadSecretError(f"the file is empty; {MAKE_ONE}")
    if len(materials) > MOST_SECRETS:
        raise BadSecretError(
            f"the file has {len(materials)} secrets; keep only the new secret, and below it the old secret"
        )
    return list(dict.fromkeys(materials))


def content_of(materials: Iterable[bytes]) -> bytes:
    """The file that `parse` reads as these secrets."""
    return "".join(f"{material.hex()}\n" for material in materials).encode()


def _is_text(content: bytes) -> bool:
    """Damaged text, and text in an unknown encoding, must not pass for raw bytes."""
    narrow = content.replace(b"\0", b"")  # UTF-16 has a zero beside each ASCII letter
    if sum(byte in _PRINTABLE for byte in narrow) >= 0.9 * len(narrow) or _ENCODED.search(narrow.decode("latin-1")):
        return True
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return True


def _without_final_newline(raw: bytes) -> bytes:
    """A raw secret may itself end with a newline. So only a newline behind a secret of the usual size is dropped."""
    return raw[:SECRET_BYTES] if raw[SECRET_BYTES:] in (b"\n", b"\r\n") else raw


def _is_mostly_hex(text: str) -> bool:
    """Hex with a typing error is valid base64. In real base64, only a third of the letters are hex digits."""
    return sum(letter in string.hexdigits for letter in text) >= 0.9 * len(text)


def _secret_in(line: str, where: str) -> bytes:
    if _is_mostly_hex(line.removeprefix("0x")):
        try:
            return _checked(bytes.fromhex(line), where, _KEEP_IT)
        except ValueError:
            raise BadSecretError(f"{where} has hex with other text, or a wrong or missing digit; {_KEEP_IT}") from None
    try:
        material = base64.b64decode(line + "=" * (-len(line) % 4), altchars=b"-_", validate=True)
    except ValueError:
        material = None
    if material is None or line.islower() or line.isupper():
        raise BadSecretError(f"{where} has neither hex nor base64, and a password is too weak; {_KEEP_IT}")
    return _checked(material, where, _KEEP_IT)


def _checked(material: bytes, where: str, if_short: str) -> bytes:
    if len(material) < SECRET_BYTES:
        raise BadSecretError(
            f"{where} has only {len(material)} bytes, and a secret needs at least {SECRET_BYTES}; {if_short}"
        )
    if _PRINTABLE.issuperset(material):
        raise BadSecretError(
            f"{where} has encoded text instead of random bytes; if a secret was encoded twice, decode it once, or {MAKE_ONE}"
        )
    steps = {(second - first) % 256 for first, second in itertools.pairwise(material)}
    if min(len(set(material)), len(steps)) < _FEWEST_DIFFERENT_BYTES:
        raise BadSecretError(f"{where} has bytes that are not random, so others could guess them; {MAKE_ONE}")
    return material


# -- a secret in the wrong place -------------------------------------------


def is_secret_itself(path: str) -> bool:
    """Whether somebody has probably given a file's content in the place of its path."""
    if os.path.lexists(os.path.expanduser(path)):
        return False
    return not path.isprintable() or any(_resembles_secret(word.strip("\"'")) for word in path.split())


def _resembles_secret(word: str) -> bool:
    if not _ENCODED.fullmatch(word):
        return False
    # A path is often valid base64, but few of its letters are capitals.
    return "/" not in word or "+" in word or word.endswith("=") or sum(map(str.isupper, word)) >= len(word) / 6


def shown_path(path: str) -> str:
    """The path of a secret's file, for a message. A single word that names no file may be a password."""
    is_word = not re.search("[/.]", path) and not os.path.lexists(path)
    return HIDDEN if path and (is_word or is_secret_itself(path)) else path


def without_secrets(text: str) -> str:
    """For a message that quotes a user's whole configuration."""
    return _ENCODED.sub(lambda found: HIDDEN if _resembles_secret(found[0]) else found[0], text)
