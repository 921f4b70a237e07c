"""The forms in which people save secrets. No message of this module shows any part of a secret.

A file has one secret, as hex, as base64 or as raw bytes. While a secret is being changed, the file has two lines: the new secret,
and then the old secret. A damaged file is refused, because it would be another secret, and its engine would share with nobody.
"""

import base64
import itertools
import json
import os
import re
import string

from kvledger.secret import SECRET_BYTES

MAKE_ONE = "make a secret with `kvledger secret new FILE`"
HIDDEN = "…"
MOST_SECRETS = 2

_PRINTABLE = frozenset(string.printable.encode())
_ENCODED = re.compile(r"[A-Za-z0-9+/_-]{32,}=*")
"""A long run of hex or base64."""
_WRAPPED_64_BYTES = re.compile(r"[\w+/-]{64}\n[\w+/-]{22}==|[\w+/-]{76}\n[\w+/-]{10}==", re.ASCII)
"""What `openssl rand -base64 64` prints, and what `base64` prints for 64 bytes."""
_FEWEST_DIFFERENT_BYTES = 16
"""32 random bytes have about 30 different values. Fewer than 16 occur less than once in 10^12 secrets."""


class BadSecretError(Exception):
    """The text is the cause and the remedy."""


def parse(content: bytes) -> list[bytes]:
    """The bytes of each secret in a file. Raises BadSecretError."""
    if not _is_text(content):
        return [_checked(_without_final_newline(content), "the file")]
    text = content.decode(json.detect_encoding(content), errors="replace")  # UTF-8 or UTF-16, with or without a mark
    numbered = enumerate((line.strip().strip("\"'") for line in text.splitlines()), 1)
    lines = {number: line for number, line in numbered if line and not line.startswith("#")}
    if not lines:
        raise BadSecretError(f"the file is empty; {MAKE_ONE}")
    if len(lines) == 1 or _is_wrapped(list(lines.values())):
        return [_secret_in("".join(lines.values()), "the file")]
    try:
        materials = [_secret_in(line, f"line {number}") for number, line in lines.items()]
    except BadSecretError as error:
        raise BadSecretError(f"each line must have one whole secret, but {error}") from None
    if len(materials) > MOST_SECRETS:
        raise BadSecretError(
            f"the file has {len(materials)} secrets; keep only the new secret, and below it the old secret"
        )
    return list(dict.fromkeys(materials))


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


def _is_wrapped(lines: list[str]) -> bool:
    """Whether a program such as `xxd -p` has broken one secret into these lines. A whole secret takes no second line."""
    if _WRAPPED_64_BYTES.fullmatch("\n".join(lines)) and not _is_mostly_hex(lines[0]):
        return True
    *full, last = lines
    width = len(full[0])
    if any(len(line) != width for line in full) or len(last) > width:
        return False
    digits = _digits(full[0])
    if _is_mostly_hex(digits):
        return len(digits) < 2 * SECRET_BYTES and _is_mostly_hex(_digits(last))
    return 6 * width < 8 * SECRET_BYTES  # a letter of base64 has 6 bits


def _digits(line: str) -> str:
    """Without the marks that programs put into hex."""
    digits = re.sub(r"[\s:]", "", line.removeprefix("0x"))
    return digits if _is_mostly_hex(digits) else line


def _is_mostly_hex(text: str) -> bool:
    """Hex with a typing error is valid base64. In real base64, only a third of the letters are hex digits."""
    return sum(letter in string.hexdigits for letter in text) >= 0.9 * len(text)


def _secret_in(line: str, where: str) -> bytes:
    digits = _digits(line)
    if _is_mostly_hex(digits):
        try:
            return _checked(bytes.fromhex(digits), where)
        except ValueError:
            raise BadSecretError(
                f"{where} has hex with other text, or a wrong or missing digit; copy the secret again, or {MAKE_ONE}"
            ) from None
    try:
        material = base64.b64decode(line + "=" * (-len(line) % 4), altchars=b"-_", validate=True)
    except ValueError:
        material = None
    if material is None or line.islower() or line.isupper():
        raise BadSecretError(f"{where} has neither hex nor base64, and a password is too weak; {MAKE_ONE}")
    return _checked(material, where)


def _checked(material: bytes, where: str) -> bytes:
    if len(material) < SECRET_BYTES:
        raise BadSecretError(
            f"{where} has only {len(material)} bytes, and a secret needs at least {SECRET_BYTES}; {MAKE_ONE}"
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
