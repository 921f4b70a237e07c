"""Things that several demos may want at the same time are made by one of them; the others wait and then find them."""

from contextlib import AbstractContextManager
from pathlib import Path

BOUND_S = 900.0  # far above what is made under a lock: a model folder, a reference run


def only_one(path: Path, bound_s: float = BOUND_S) -> AbstractContextManager[object]:
    """One process at a time; a process that dies gives the lock back. Raises TimeoutError after ``bound_s`` seconds."""
    from filelock import FileLock  # comes with vLLM; not before: --help needs no environment

    return FileLock(path, timeout=bound_s)
