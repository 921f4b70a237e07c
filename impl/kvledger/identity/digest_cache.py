"""Digests of whole checkpoints, cached in the user's cache folder as long as the files look unchanged."""

import contextlib
import fcntl
import hashlib
import json
import logging
import os
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from kvledger.runtime.clock import running_time

logger = logging.getLogger(__name__)

LOCK_WAIT_S = 600.0
"""How long a process waits for another that reads the same checkpoint, before it reads itself."""


def cache_folder() -> Path:
    """Where digests are cached: `$XDG_CACHE_HOME/kvledger`, by default below `~/.cache`. RuntimeError without both."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvledger"


def cached_digest(files: Sequence[Path], compute: Callable[[], str]) -> str:
    """The cached digest of `files` if their sizes, times and inodes are as they were; else `compute()`, then cached.

    Ranks of one host wait for the first of them. A cache folder that cannot be written costs only the caching.
    """
    name = hashlib.sha256(b"\n".join(os.fsencode(p.resolve()) for p in files)).hexdigest()[:32]
    digest = None
    try:
        entry = cache_folder() / f"{name}.json"
        with _locked(entry.with_suffix(".lock")):
            state = [state_of_file(p) for p in files]
            digest = _read(entry, state)
            if digest is None:
                digest = compute()
                if state == [state_of_file(p) for p in files]:
                    temporary = entry.with_suffix(f".{os.getpid()}")
                    temporary.write_text(json.dumps({"state": state, "digest": digest}), encoding="utf-8")
                    temporary.replace(entry)
            return digest
    except (OSError, RuntimeError) as error:  # RuntimeError: a user without a home folder, as in many containers
        logger.warning(
            "kvledger: the weights' digest cannot be cached (%s), so every start reads all weights; set XDG_CACHE_HOME to a "
            "directory that this user can write",
            error,
        )
        return digest or compute()


def state_of_file(path: Path) -> list[int]:
    """Changes whenever the file is written or replaced."""
    stat = path.stat()
    return [stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_ino, stat.st_dev]


def _read(entry: Path, state: list[list[int]]) -> str | None:
    if not entry.is_file():
        return None
    try:
        content = json.loads(entry.read_text(encoding="utf-8"))
    except ValueError:
        logger.warning("kvledger: %s is not readable, made anew", entry)
        return None
    fits = isinstance(content, dict) and content.get("state") == state and "digest" in content
    return str(content["digest"]) if fits else None


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Hold `path` alone; after `LOCK_WAIT_S` go on without."""
    path.parent.mkdir(parents=True, exist_ok=True)
    deadline = running_time() + LOCK_WAIT_S
    with path.open("w") as lock:
        while True:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if running_time() > deadline:
                    logger.warning("kvledger: %s is held for too long; reading the weights beside its holder", path)
                    break
                time.sleep(0.1)
        yield
