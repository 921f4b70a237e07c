"""Names and writes kvledger's files in `embedded_dir`, where the user may keep other files.

kvledger replaces or removes a file only if the file's content shows that kvledger has written it. If another file has the usual
name, kvledger's file gets that name with a prefix, as in `kvledger-1-daemon.log`.
"""

import contextlib
import itertools
import os
import stat
import tempfile
from collections.abc import Callable
from pathlib import Path

HEAD_BYTES = 1 << 16
"""So much of a file shows whose it is."""
_KEPT_BY_CLEANERS = stat.S_ISVTX | 0o600
"""systemd deletes old files in /var/tmp, unless they have the sticky bit."""


def own_file(directory: Path, name: str, is_own: Callable[[bytes], bool]) -> Path:
    """The path that has kvledger's file, or else a free path for it. `is_own` gets the first bytes of a file."""
    usual = directory / name
    if is_own(_head(usual)):
        return usual
    own = (path for path in sorted(directory.glob(f"kvledger-[0-9]*-{name}")) if is_own(_head(path)))
    others = (directory / f"kvledger-{number}-{name}" for number in itertools.count(1))
    free = itertools.filterfalse(os.path.lexists, itertools.chain([usual], others))
    return next(itertools.chain(own, free))


def _head(path: Path) -> bytes:
    """Empty unless this is a plain file. kvledger makes no links, and a pipe would block."""
    with contextlib.suppress(OSError):
        if stat.S_ISREG(path.lstat().st_mode):
            with path.open("rb") as file:
                return file.read(HEAD_BYTES)
    return b""


def write_whole(path: Path, content: bytes, *, lasting: bool = False, replaces: bool = True) -> None:
    """The private file appears whole or not at all, also if several processes write it. A `lasting` one outlives a reboot.

    Unless it `replaces` a file, that raises FileExistsError.
    """
    descriptor, unfinished = tempfile.mkstemp(dir=path.parent, suffix=".new")
    try:
        with open(descriptor, "wb") as file:
            file.write(content)
            if lasting:
                file.flush()
                os.fchmod(descriptor, _KEPT_BY_CLEANERS)
                os.fsync(descriptor)
        (os.replace if replaces else os.link)(unfinished, path)
    finally:
        Path(unfinished).unlink(missing_ok=True)
