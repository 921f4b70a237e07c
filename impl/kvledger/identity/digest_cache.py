"""Digests of checkpoints, kept on disk for as long as their files look unchanged."""

import contextlib
import fcntl
import hashlib
import json
import logging
import os
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from kvledger.runtime.clock import running_time
from kvledger.secret import Secret
from kvledger.settings.config import Settings
from kvledger.settings.secret_file import read_secrets

logger = logging.getLogger(__name__)

LOCK_WAIT_S = 600.0
"""How long a process waits for another that reads the same checkpoint, before it reads itself."""

_KNOWN: dict[tuple["DigestCache", str], str] = {}
"""What this process has found, so that it reads nothing twice even if it cannot write the folder."""
_READING = threading.Lock()


def cache_folder() -> Path:
    """The default folder: `$XDG_CACHE_HOME/kvledger`, or else below `~/.cache`. RuntimeError without both."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvledger"


def state_of_file(path: Path) -> list[int]:
    """Changes whenever the file is written or replaced. It lacks the device's number, which changes with each mount."""
    stat = path.stat()
    return [stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_ino]


@dataclass(frozen=True)
class DigestCache:
    """A folder with one entry for each set of files.

    The folder may lie on a shared disk, where a forged entry would give an engine the keys of another model. So an
    engine with a secret signs its entries.
    """

    folder: str | None = None
    secret: Secret | None = None

    @classmethod
    def of(cls, settings: Settings) -> "DigestCache":
        return cls(settings.digest_dir, next(iter(read_secrets(settings)), None))

    def digest(self, kind: str, files: Sequence[Path], compute: Callable[[], str]) -> str:
        """The digest of this kind that was kept for the files as they are now, or else `compute()`.

        The ranks of a host wait for the first of them. A folder that cannot be written costs only the keeping.
        """
        paths = json.dumps([kind, *(str(file.resolve()) for file in files)])

        def look() -> str:
            return json.dumps([paths, *map(state_of_file, files)])

        with _READING:
            state = look()
            if (self, state) in _KNOWN:
                return _KNOWN[self, state]
            with self._entry(paths) as entry:
                digest = self._read(entry, state)
                if digest is None:
                    digest = compute()
                    if look() != state:
                        return digest
                    self._write(entry, state, digest)
            _KNOWN[self, state] = digest
            return digest

    @contextlib.contextmanager
    def _entry(self, paths: str) -> Iterator[Path | None]:
        """The file of the entry, which this process holds alone. None if there is no folder."""
        name = hashlib.sha256(f"{paths} {self.secret}".encode()).hexdigest()[:32]
        with contextlib.ExitStack() as held:
            entry: Path | None
            try:
                entry = (Path(self.folder).expanduser() if self.folder else cache_folder()) / f"{name}.digest"
                held.enter_context(_locked(entry.with_suffix(".lock")))
            except (OSError, RuntimeError) as error:  # RuntimeError: a user without a home, as in many containers
                _warn(error)
                entry = None
            yield entry

    def _read(self, entry: Path | None, state: str) -> str | None:
        if entry is None:
            return None
        try:
            digest, signature = entry.read_text(encoding="ascii").split()
        except (OSError, ValueError):
            return None
        return digest if signature == self._signature(state, digest) else None

    def _write(self, entry: Path | None, state: str, digest: str) -> None:
        if entry is None:
            return
        try:
            temporary = entry.with_suffix(f".{uuid.uuid4().hex}")
            temporary.write_text(f"{digest} {self._signature(state, digest)}\n", encoding="ascii")
            temporary.replace(entry)
        except OSError as error:
            _warn(error)

    def _signature(self, state: str, digest: str) -> str:
        """Ties the digest to the state of its files."""
        text = f"digest {digest} of {state}"
        return self.secret.hide_text(text) if self.secret else hashlib.sha256(text.encode()).hexdigest()


def _warn(error: Exception) -> None:
    logger.warning(
        "kvledger: the weights' digest cannot be kept (%s), so every start reads all weights; set digest_dir to a "
        "directory that this user can write",
        error,
    )


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Hold `path` alone; after `LOCK_WAIT_S` go on without."""
    path.parent.mkdir(parents=True, exist_ok=True)
    deadline = running_time() + LOCK_WAIT_S
    with path.open("a") as lock:
        while True:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if running_time() > deadline:
                    logger.warning("kvledger: %s is held for too long; reading the weights beside its holder", path)
                    break
                time.sleep(0.1)
        try:
            yield
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # closing is not enough if the process has forked meanwhile
