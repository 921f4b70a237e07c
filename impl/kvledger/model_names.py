"""Notes which model a namespace belongs to, so that `kvledger keys` can name it when the engine has long stopped.

At its start, an engine leaves a small file in its user's notes and in its disk tier. The store's memory gets none: it would evict
the name before the blocks, and tell its observers more. A namespace never gets another model, so the file outlives a `clear`.
"""

import contextlib
import ctypes
import logging
import os
import uuid
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from kvledger.cipher import ENCRYPTION_BYTES, Cipher
from kvledger.errors import KvledgerError
from kvledger.keys import KeySpace
from kvledger.local_store.daemon_socket import make_private, why_not_private
from kvledger.local_store.known_disk_tiers import notes_directory
from kvledger.local_store.own_files import own_file, write_whole
from kvledger.runtime import trust
from kvledger.runtime.access import Access
from kvledger.runtime.background import call_in_thread
from kvledger.secret import Secret
from kvledger.settings.config import Settings
from kvledger.settings.paths import folder_path
from kvledger.settings.storage import Storage
from kvledger.tiers.disk.layout import NEW, PREFIXES, TOP

logger = logging.getLogger(__name__)

NAME_BYTES = 256
"""A longer name loses its beginning. A shorter one is padded before its encryption, which hides its length."""
PLAIN, ENCRYPTED = b"kvledger model\n", b"kvledger model, encrypted\n"
"""How a file begins."""
THREAD = "kvledger-model-name"


def leave(name: str, storage: Storage, keys: KeySpace) -> None:
    """Returns at once, because a disk may hang. A place that fails costs only the name."""
    secret = keys.secret_of(keys.form)
    file = _file_name(secret.hide_text(keys.namespace) if secret else keys.namespace)
    content = _content(name, file, secret)
    _in_background(partial(_write_note, storage.settings, file, content))
    if storage.disk_dir is not None:
        _in_background(partial(_write_into_tier, folder_path(storage.disk_dir), file, content))


def folders(settings: Settings, disk_dirs: Sequence[Path]) -> list[Path]:
    """Where a command looks for names."""
    found = [root / TOP / PREFIXES for root in disk_dirs]
    with contextlib.suppress(OSError, KvledgerError):
        if not why_not_private(notes := notes_directory(settings)):
            found.append(notes)
    return found


def read(folder: Path, fingerprint: str, secrets: Sequence[Secret]) -> str:
    """The model of the namespace whose keys have this fingerprint, or nothing. The text may hold any character."""
    file = _file_name(fingerprint)
    if not (fingerprint.isascii() and fingerprint.isalnum()):  # it comes from a key, and must not become a path
        return ""
    try:
        with own_file(folder, file, _is_own).open("rb") as opened:
            content = opened.read(len(ENCRYPTED) + NAME_BYTES + ENCRYPTION_BYTES)
    except OSError:
        return ""
    if content.startswith(PLAIN):
        return content.removeprefix(PLAIN)[:NAME_BYTES].decode(errors="replace")
    for secret in secrets:
        data = content.removeprefix(ENCRYPTED)
        row = ctypes.create_string_buffer(data)
        if size := _cipher(secret).decrypt_whole(file, file, ctypes.addressof(row), len(data), ctypes.addressof(row)):
            return row.raw[:size].rstrip(b"\0").decode(errors="replace")
    return ""


def _file_name(fingerprint: str) -> str:
    return f"model-{fingerprint}"


def _is_own(content: bytes) -> bool:
    return content.startswith((PLAIN, ENCRYPTED))


def _cipher(secret: Secret) -> Cipher:
    return Cipher(KeySpace(namespace="none", store_secrets=(secret,)))


def _content(name: str, file: str, secret: Secret | None) -> bytes:
    data = name.encode(errors="replace")[-NAME_BYTES:]
    if secret is None:
        return PLAIN + data
    row = ctypes.create_string_buffer(data, NAME_BYTES + ENCRYPTION_BYTES)
    _cipher(secret).encrypt(file, file, ctypes.addressof(row), NAME_BYTES, ctypes.addressof(row))
    return ENCRYPTED + row.raw


def _in_background(write: Callable[[], None]) -> None:
    def attempt() -> None:
        try:
            write()
        except (OSError, KvledgerError) as error:  # as in a read-only container or disk tier
            logger.debug("kvledger: the model's name cannot be noted for `kvledger keys`: %s", error)

    with contextlib.suppress(RuntimeError):  # the process gets no more threads
        call_in_thread(THREAD, attempt)


def _write_note(settings: Settings, file: str, content: bytes) -> None:
    directory = notes_directory(settings)
    make_private(directory)
    write_whole(own_file(directory, file, _is_own), content, lasting=True)


def _write_into_tier(root: Path, file: str, content: bytes) -> None:
    """The tier has made its folders when it was opened, and removes what a killed writer leaves in `new`."""
    with trust.Walk() as walk:
        walk.enter(root.absolute())
        access = Access.of(walk.here)
        walk.enter_own(TOP)
        unfinished = f"{walk.here}/{NEW}/{uuid.uuid4().hex}.part"
        with open(access.create(unfinished, os.O_WRONLY), "wb") as opened:
            opened.write(content)
        os.rename(unfinished, f"{walk.here}/{PREFIXES}/{file}")
