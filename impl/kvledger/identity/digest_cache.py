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

from kvledger.runtime import trust
from kvledger.runtime.access import Access
from kvledger.runtime.clock import running_time, wait_running
from kvledger.runtime.file_watch import FileState
from kvledger.secret import Secret
from kvledger.settings.config import Settings
from kvledger.settings.secret_file import read_secrets

logger = logging.getLogger(__name__)

LOCK_WAIT_S = 600.0
"""How long a process or thread waits for another that reads a checkpoint, before it reads itself."""

_KNOWN: dict[tuple["DigestCache", str], str] = {}
"""What this process has found, so that it reads nothing twice even if it cannot write the folder."""
_READING = threading.Lock()


def cache_folder() -> Path:
    """The default folder: `$XDG_CACHE_HOME/kvledger`, or else below `~/.cache`. RuntimeError without both."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvledger"


@dataclass(frozen=True)
class DigestCache:
    """A folder with one entry for each set of files.

    A forged entry would give an engine the keys of another model. So the folder and its entries count only if they are
    trusted as a disk tier is. With `secret_file`, the entries are also signed, so that even those who share the folder
    cannot forge them. Without it, the signature only shows damage and changed files.
    """

    folder: str | None = None
    secret: Secret | None = None

    @classmethod
    def of(cls, settings: Settings) -> "DigestCache":
        return cls(settings.digest_dir, next(iter(read_secrets(settings)), None))

    def digest(self, kind: str, files: Sequence[Path], compute: Callable[[], str]) -> str:
        """The digest of this kind that was kept for the files as they are now, or else `compute()`.

        The ranks of a host wait for the first of them. An untrusted or unwritable folder costs only the keeping.
        """
        paths = json.dumps([kind, *(str(file.resolve()) for file in files)])

        def look() -> str:
            return json.dumps([paths, *map(FileState.of, files)])

        name = hashlib.sha256(f"{paths} {self.secret}".encode()).hexdigest()[:32]
        with _one_thread():
            state = look()
            if (self, state) in _KNOWN:
                return _KNOWN[self, state]
            with self._folder(name) as folder:
                state = look()  # after a chmod during the wait, each rank would read the files in vain
                digest = None if folder is None else self._read(folder, name, state)
                if digest is None:
                    digest = compute()
                    if look() != state:
                        return digest
                    if folder is not None:
                        self._write(folder, name, state, digest)
            _KNOWN[self, state] = digest
            return digest

    @contextlib.contextmanager
    def _folder(self, name: str) -> Iterator[trust.Walk | None]:
        """The open folder, in which this process holds the entry alone. None if there is no trusted folder."""
        with contextlib.ExitStack() as held:
            folder: trust.Walk | None
            try:
                folder = held.enter_context(trust.Walk())
                _enter(folder, (Path(self.folder).expanduser() if self.folder else cache_folder()).absolute())
                held.enter_context(_locked(folder, f"{name}.lock"))
            except (OSError, RuntimeError) as error:  # RuntimeError: a user without a home, as in many containers
                self._warn("cannot be kept, so every start reads all weights", error)
                folder = None
            yield folder

    def _read(self, folder: trust.Walk, name: str, state: str) -> str | None:
        try:
            digest, signature = folder.read(f"{name}.digest").decode("ascii").split()
        except trust.UntrustedError as error:
            self._warn("is ignored, so the weights are read again", error)
            return None
        except (OSError, ValueError):
            return None
        return digest if signature == self._signature(state, digest) else None

    def _write(self, folder: trust.Walk, name: str, state: str, digest: str) -> None:
        temporary = f"{name}.{uuid.uuid4().hex}"
        try:
            with open(_create(folder, temporary), "w", encoding="ascii") as file:
                file.write(f"{digest} {self._signature(state, digest)}\n")
            os.replace(f"{folder.here}/{temporary}", f"{folder.here}/{name}.digest")
        except OSError as error:
            self._warn("cannot be kept, so every start reads all weights", error)
            with contextlib.suppress(OSError):
                os.unlink(f"{folder.here}/{temporary}")

    def _signature(self, state: str, digest: str) -> str:
        """Ties the digest to the state of its files."""
        text = f"digest {digest} of {state}"
        return self.secret.hide_text(text) if self.secret else hashlib.sha256(text.encode()).hexdigest()

    def _warn(self, outcome: str, error: Exception) -> None:
        # The path in an error of the system is that of a descriptor, which tells the user nothing.
        cause = getattr(error, "strerror", None) or error
        logger.warning(
            "kvledger: the weights' digest in %s %s (%s); set digest_dir to a directory that only this user or its group "
            "can write",
            self.folder or "$XDG_CACHE_HOME/kvledger or ~/.cache/kvledger",
            outcome,
            cause,
        )


def _enter(walk: trust.Walk, folder: Path) -> None:
    """Go into the folder, and make what is missing of it. Raises OSError, also for an untrusted folder."""
    existing = next(filter(os.path.lexists, folder.parents), folder)
    walk.enter(existing)
    for name in folder.relative_to(existing).parts:
        Access.of(walk.here).make_folder(f"{walk.here}/{name}")
        walk.enter_own(name)


def _create(folder: trust.Walk, name: str) -> int:
    """Open a new file that only those who share the folder can use. Raises FileExistsError."""
    access = Access.of(folder.here)
    # Without the folder's setgid bit, a new file has its creator's group. So it stays private until it has the folder's.
    file = Access(owner=access.owner).create(f"{folder.here}/{name}")
    with contextlib.suppress(OSError):
        os.fchown(file, -1, access.group)
        access.restrict(trust.path_of(file), is_folder=False)
    return file


@contextlib.contextmanager
def _one_thread() -> Iterator[None]:
    """Hold `_READING`; after `LOCK_WAIT_S` go on without."""
    with contextlib.ExitStack() as held:
        if wait_running(lambda left_s: _READING.acquire(timeout=left_s), LOCK_WAIT_S):
            held.callback(_READING.release)
        else:
            logger.warning("kvledger: another thread reads weights for too long; reading these weights beside it")
        yield


@contextlib.contextmanager
def _locked(folder: trust.Walk, name: str) -> Iterator[None]:
    """Hold this file of the folder alone; after `LOCK_WAIT_S` go on without."""
    path, deadline = folder.path / name, running_time() + LOCK_WAIT_S
    try:
        file = _create(folder, name)
    except FileExistsError:
        file = os.open(f"{folder.here}/{name}", os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK)
    with open(file, "wb", buffering=0) as lock:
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
