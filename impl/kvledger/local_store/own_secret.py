"""The local store's own secret, and the file that keeps it.

The daemon owns the secret, and tells it to its user's processes over its socket. So engines need no common file system, and
work without any writable directory. The file only gives the store's successor the same secret.

A secret is read only from a private file in a private directory. Both are checked after they have been opened, so it does not
matter who can change the directories above them.
"""

import contextlib
import logging
import os
import secrets
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

from kvledger.local_store.daemon_socket import default_directory, why_not_private
from kvledger.local_store.known_disk_tiers import lasting_directory
from kvledger.local_store.own_files import write_whole
from kvledger.secret import SECRET_BYTES
from kvledger.settings.secret_file import FILE_LIMIT
from kvledger.settings.secret_text import BadSecretError, content_of, parse

logger = logging.getLogger(__name__)

FILE_NAME = "kvledger-store-secret"


class OwnSecret:
    """The secret of the local store of `directory`. Its materials are those of a secret's file: the one that writes is first.

    With Mooncake's SSD tier in `ssd_root`, the file lies there, because it must last as long as the objects do.
    """

    def __init__(self, directory: Path, ssd_root: Path | None) -> None:
        self.places = [lasting_directory(), directory] if directory == default_directory() else [directory]
        """The first of these directories that can be used has the file."""
        if ssd_root is not None and os.path.isdir(ssd_root):
            self.places.insert(0, ssd_root / f"kvledger-secret-{os.geteuid()}")
        self.file: Path | None = None
        """None if the secret is not chosen yet, or is only in this process's memory."""
        self._materials: list[bytes] = []

    def materials(self, in_use: Sequence[bytes] = ()) -> list[bytes]:
        """The first call chooses the secret: the one that a running engine has `in_use`, or the file's, or a new one."""
        if not self._materials:
            self._settle(list(in_use) or [secrets.token_bytes(SECRET_BYTES)], needed=in_use[:1])
        return self._materials

    def in_files(self) -> list[bytes]:
        """The secrets that the files in `places` have now. This makes no file."""
        found = []
        for place in self.places:
            with contextlib.suppress(OSError, BadSecretError):
                found += _read(place / FILE_NAME)
        return found

    def replace(self, materials: Sequence[bytes]) -> None:
        """Engines that start from now on get these secrets."""
        self._settle(list(materials), needed=None)

    def _settle(self, offered: list[bytes], needed: Sequence[bytes] | None) -> None:
        """Take the file's secrets if it has all that are `needed`, and otherwise write those that are `offered`."""
        self._materials, self.file = offered, None
        for place in self.places:
            try:
                with _opened(place) as directory:
                    self._materials = _kept(directory / FILE_NAME, offered, needed)
            except (OSError, BadSecretError) as error:
                cause = getattr(error, "strerror", None) or error
                logger.warning("kvledger: the local store's secret cannot be kept in %s: %s", place, cause)
            else:
                self.file = place / FILE_NAME
                return


@contextlib.contextmanager
def _opened(place: Path) -> Iterator[Path]:
    """A path that leads to this private directory, whatever gets its name meanwhile. Raises OSError."""
    place.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(place, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        directory = Path(f"/proc/self/fd/{descriptor}")
        if wrong := why_not_private(directory):
            raise PermissionError(wrong)
        yield directory
    finally:
        os.close(descriptor)


def _kept(file: Path, offered: list[bytes], needed: Sequence[bytes] | None) -> list[bytes]:
    if not os.path.lexists(file):
        with contextlib.suppress(FileExistsError):  # of several processes, the first one wins
            write_whole(file, content_of(offered), lasting=True, replaces=False)
    try:
        found = _read(file)
    except BadSecretError as error:
        logger.warning("kvledger: the local store's secret is replaced, because its file is unusable: %s", error)
    else:
        if needed is not None and set(needed) <= set(found):
            return found
    write_whole(file, content_of(offered), lasting=True)
    return offered


def _read(file: Path) -> list[bytes]:
    status = file.lstat()
    if not stat.S_ISREG(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise BadSecretError("another user may have read or written it")
    with file.open("rb") as opened:
        return parse(opened.read(FILE_LIMIT))
