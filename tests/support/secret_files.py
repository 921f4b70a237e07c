"""Secrets for tests, and their files."""

import hashlib
from pathlib import Path

FIRST, SECOND = (hashlib.sha256(word).digest() for word in (b"first", b"second"))


def write_secrets(path: Path, *materials: bytes) -> str:
    """Returns the value for `secret_file`. The first secret writes."""
    path.touch(mode=0o600)
    path.write_text("".join(f"{material.hex()}\n" for material in materials))
    return str(path)
