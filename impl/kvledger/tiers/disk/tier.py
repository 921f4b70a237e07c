"""Reads, writes and removes the disk tier's files. `layout.py` says where they lie, and `candidates.py` which go first.

A file has exactly the bytes of its object, so the object's own checksum covers the file. The time of a file's last change is
its last use.
"""

import contextlib
import errno
import fcntl
import os
import re
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from itertools import chain
from pathlib import Path

from kvledger.errors import ConfigError
from kvledger.runtime import distrust, place, trust
from kvledger.runtime.access import Access
from kvledger.runtime.clock import real_time
from kvledger.tiers.disk import layout
from kvledger.tiers.disk.candidates import SUPERSEDED_NS, Candidate
from kvledger.tiers.disk.distance import Call, Distance, Helpers
from kvledger.tiers.disk.layout import NEW, PREFIXES, SUBFOLDERS, TOP
from kvledger.tiers.disk.limit import Limit
from kvledger.tiers.disk.locks import locked
from kvledger.tiers.disk.read_loop import facts_of_each, read_files
from kvledger.tiers.disk.space import FULL
from kvledger.tiers.disk.usage import PAGE
from kvledger.tiers.interface import Answer, Entry, Figures, Rows, Selects, Stored, Tier

CLEAR_WAIT_S = 30.0
TIDY_EVERY_S = 60.0
ABANDONED_S = 600.0
"""A file in `new` that has not changed for so long belongs to a writer that was killed."""
_TIME_BYTES = 8
_UNFINISHED = re.compile(r"[0-9a-f]{32}\.part")


class _RefusedError(OSError):
    """The file system itself has no room for a file."""


class DiskTier(Tier):
    """The disk tier: a directory with one file for each object, which any number of engines and hosts can share.

    `size` is the setting `disk_size`, and replaces the tier's limit. `default_size` holds only if the tier has no limit
    yet. A directory that is not trusted (`runtime/trust.py`, `runtime/distrust.py`) gives and takes no object. Only commands
    that list or remove files turn `is_checked` off. This class is thread-safe. Each method may raise OSError, and may hang as
    long as the disk does.
    """

    name = "disk"
    setting = "disk_dir"

    def __init__(
        self,
        root: Path,
        size: int | None = None,
        *,
        default_size: int | None = None,
        is_checked: bool = True,
        is_fair: bool = False,
    ) -> None:
        self.root = root
        self.is_fair = is_fair
        self.place = str(root)
        self._for_questions = Helpers()  # a rank in this process may keep the other helpers busy
        self.distance = Distance(root)
        self.given_size = size
        self.default_size = default_size
        self._volume: tuple[int, int] | None = None
        self._top = str(root / TOP)
        self._tidied_at = real_time()
        self._is_checked = is_checked
        self._checking = threading.Lock()
        self._trusted: trust.Identity | None = None
        self._is_exposed = False
        self._writers: distrust.Writers | None = None
        self._suspects: list[str] = []
        """The open entries that a call has last met. A tier that takes no mark stays distrusted for as long as they are open."""

    @cached_property
    def _access(self) -> Access:
        return Access.of(self.root)

    @cached_property
    def _limit(self) -> Limit:
        return Limit(self._top, self._access, self.given_size or self.default_size, self.distance, is_fair=self.is_fair)

    def open(self) -> list[str]:
        """Create the directory if need be, and set the tier's limit. This looks at no object's file."""
        trust.check(self.root)
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._check()
        self._volume = self._volume or self._identity()
        self.is_writable = not self.is_read_only()
        if not self.is_writable:
            return []
        self._make_folders()
        self._limit.announce(self.given_size)
        self._remove_unfinished()
        return place.warnings(self.root)

    def _check(self) -> None:
        """Raises only UntrustedError; any other fault shows at the next call. While nothing has changed, this is two `stat`s."""
        try:
            self._require_trust(self._stat_top())
        except trust.UntrustedError:
            raise
        except OSError:
            return

    def _check_for_removal(self) -> None:
        """Distrusted files must still expire."""
        with contextlib.suppress(distrust.DistrustedError):
            self._check()

    def _stat_top(self) -> os.stat_result:
        try:
            return os.stat(self._top)
        except PermissionError:  # a stranger's directory or link may be the cause
            self._judge()
            raise

    def _require_trust(self, facts: os.stat_result) -> None:
        if trust.identity(facts) != self._trusted or distrust.is_marked(self._top):
            self._judge()

    def _judge(self, seen: Sequence[distrust.Seen] = ()) -> None:
        """Check the path, the top folder, its entries, and what a call has `seen`. Raises UntrustedError."""
        if not self._is_checked:
            return

        def search(top: str) -> Iterable[distrust.Seen]:
            suspects = ((name, distrust.facts_of(f"{top}/{name}")) for name in self._suspects)
            return chain(seen, suspects, distrust.entries(top))

        with self._checking, trust.Walk() as walk:
            self._suspects = [name for name, _ in seen] or self._suspects
            try:
                self._writers = distrust.check(walk, self.root, TOP, search)
            except OSError:
                self._trusted = None
                raise
            self._access, self._is_exposed = self._writers.access, walk.is_exposed
            self._trusted = trust.identity(walk.facts)

    def _check_files(self, keys: Sequence[str], top: str) -> None:
        """Raises UntrustedError if a stranger can write these files or their folders.

        Call it after the read. The files may be opened to others at any time, and no stranger can close them again.
        """
        if (writers := self._writers) is None or not keys:
            return
        files = [self.path(key, top)[len(top) + 1 :] for key in keys]
        names = [".", *{file.partition("/")[0] for file in files}, *files]
        paths = [f"{top}/{name}" for name in names]
        if len(keys) > 1 and not self.distance.is_far():
            found = facts_of_each(paths)
        else:
            found = self.distance.each(distrust.facts_of, paths, self._for_questions)
        if any(map(writers.objection, set(found))):  # `disk_dir` may be shared with them by now, so all is judged anew
            self._judge([(name, facts) for name, facts in zip(names, found, strict=True) if writers.objection(facts)])

    @contextmanager
    def _trusted_top(self) -> Iterator[str]:
        """A path of the top folder that no stranger can redirect within the block. KV moves only through such a path."""
        if not self._is_exposed:
            self._require_trust(self._stat_top())
        if not self._is_exposed:
            yield self._top
            return
        folder = os.open(self._top, os.O_PATH)
        try:
            self._require_trust(os.fstat(folder))
            if trust.identity(os.fstat(folder)) != self._trusted:
                raise FileNotFoundError(errno.ENOENT, "it has just been replaced", self._top)
            yield trust.path_of(folder)
        finally:
            os.close(folder)

    def is_read_only(self) -> bool:
        """Whether engines have used this disk tier, and this process may read it but not write it."""
        return self._may(os.R_OK) and not self._may(os.W_OK)

    def _may(self, mode: int) -> bool:
        return os.access(f"{self._top}/usage", mode)

    def _open_if_repaired(self) -> None:
        if not self.is_writable and self._may(os.W_OK):
            self.open()

    def is_far(self) -> bool:
        return self.distance.is_far()

    def _identity(self) -> tuple[int, int]:
        facts = self.root.stat()
        return facts.st_dev, facts.st_ino

    def _make_folders(self) -> None:
        """Only in the directory that `open` has found. If a volume has gone, files must not fill the file system below it."""
        if not os.path.isdir(self._top) and self._identity() != self._volume:
            raise FileNotFoundError(
                errno.ENOENT, "its volume is gone; mount it again, or restart the engine", self._top
            )
        with trust.Walk() as walk:
            walk.enter(self.root.absolute())
            Access.of(walk.here).make_folder(f"{walk.here}/{TOP}")
        with self._trusted_top() as top:
            for name in (NEW, PREFIXES):
                self._access.make_folder(f"{top}/{name}")

    def figures(self) -> Figures:
        self._check()
        return self._limit.figures()

    def usage(self) -> tuple[int, int]:
        """The bytes that the tier takes, and its limit."""
        return self.figures()[:2]

    def path(self, key: str, top: str = "") -> str:
        """Raises ValueError if `key` is not the key of a KV block."""
        return f"{top or self._top}/{layout.subfolder_of(key):02x}/{layout.file_name(key)}"

    # -- reading ---------------------------------------------------------------

    def has(self, key: str) -> bool:
        return os.access(self.path(key), os.R_OK)

    def has_each(self, keys: Sequence[str]) -> list[bool]:
        self._check()
        self._open_if_repaired()  # the scheduler never calls `tidy`
        answers = self.distance.each(self.has, keys, self._for_questions)
        if True in answers:  # a sample is enough here, because a read checks each file
            self._check_files([keys[answers.index(True)]], self._top)
        return answers

    def size(self, key: str) -> int | None:
        """None if there is no such file."""
        try:
            return os.lstat(self.path(key)).st_size
        except FileNotFoundError:
            return None

    def touch(self, key: str, at_ns: int = 0) -> bool:
        """Note a use, by default now. False if there is no such file."""
        path, now = self.path(key), at_ns or time.time_ns()
        try:
            try:
                os.utime(path, ns=(now, now))  # the kernel's own time is too coarse to order the blocks of a prompt
            except PermissionError:  # only a file's owner may name a time
                os.utime(path)
        except FileNotFoundError:
            return False
        return True

    def touch_each(self, keys: Sequence[str], times_ns: Iterable[int]) -> list[bool]:
        self._check()
        return self.distance.each(lambda use: self.touch(*use), list(zip(keys, times_ns, strict=False)))

    def supersede(self, key: str) -> bool:
        """Let this file age faster, until it is used again. False if that has changed nothing."""
        where = self.path(key), layout.subfolder_of(key)
        file = Candidate.at(*where)
        if file is None or file.is_superseded:
            return False
        try:
            os.utime(file.path, ns=(SUPERSEDED_NS, file.used_ns))
        except (FileNotFoundError, PermissionError):  # only a file's owner may name a time
            return False
        file = Candidate.at(*where)  # the file system may keep no access time
        if file is None or not file.is_superseded:
            return False
        self._limit.candidates.add_superseded([file])
        return True

    def demote(self, keys: Sequence[str]) -> int:
        self._check()
        changed = sum(self.distance.each(self.supersede, keys))
        self._limit.evict_superseded()
        return changed

    def read_into(self, key: str, row: memoryview, top: str = "") -> int:
        """Read as much of the file as fits. Returns the file's size. Raises FileNotFoundError.

        The read bypasses the page cache if the row begins at a page, and has room for the file's last page.
        """
        file = os.open(self.path(key, top), os.O_RDONLY | os.O_NOFOLLOW)
        try:
            return read_file(file, row)
        finally:
            os.close(file)

    def read_each(self, keys: Sequence[str], rows: Rows) -> list[Answer]:
        try:
            with self._trusted_top() as top:
                answers = self._read_each(keys, rows, top)
                self._check_files([key for key, size in zip(keys, answers, strict=True) if isinstance(size, int)], top)
                return answers
        except FileNotFoundError as error:
            return [error] * len(keys)

    def _read_each(self, keys: Sequence[str], rows: Rows, top: str) -> list[Answer]:
        """One call reads the leading files (`read_loop.py`). A distant file system gains more from many calls in flight."""

        def read_one(number: int) -> Answer:
            try:
                return self.read_into(keys[number], rows.row(number), top)
            except OSError as error:
                return error

        leading = []
        if len(keys) > 1 and rows.size % PAGE and not rows.pitch % PAGE and self.distance.in_flight(Call.READ) == 1:
            paths = [self.path(key, top) for key in keys]
            addresses = range(rows.address(0), rows.address(0) + len(rows.memory), rows.pitch)
            leading = self.distance.timed(lambda: read_files(paths, addresses), Call.READ, rows.size, len(keys))
        return [*leading, *self.distance.each(read_one, range(len(leading), len(keys)), kind=Call.READ, size=rows.size)]

    def entries(self) -> Iterator[Entry]:
        """All objects. This looks at every file."""
        for files in self._files_with(bool):
            for key, file in files:
                try:
                    facts = file.stat(follow_symlinks=False)
                except FileNotFoundError:  # another process has just deleted the file
                    continue
                yield Entry(key, facts.st_size, facts.st_mtime)

    def keys(self, selects: Selects) -> set[str]:
        """This reads only the directories."""
        return {key for files in self._files_with(selects) for key, _ in files}

    def _files_with(self, selects: Selects) -> Iterator[list[tuple[str, os.DirEntry[str]]]]:
        """For each subfolder, the key and the file of each selected object."""
        texts: dict[str, str] = {}
        for subfolder in range(SUBFOLDERS):
            files = layout.files_in(self._top, subfolder)
            keys = (layout.key_of(file.name, self._top, texts) for file in files)
            yield [(key, file) for key, file in zip(keys, files, strict=True) if selects(key)]

    # -- writing ---------------------------------------------------------------

    def write(self, key: str, row: memoryview, size: int, *, durable: bool = False) -> None:
        """Write the first `size` bytes of the row; see `write_all`."""
        self.write_all([Stored(key, row, size)], durable=durable)

    def write_new(self, objects: Sequence[Stored], *, durable: bool = False) -> Sequence[Stored]:
        """A file that is there stays, and counts as used. A file of another size may be torn, and is replaced."""
        self._check()
        there = self.distance.each(lambda one: self.size(one.key) == one.size and self.touch(one.key), objects)
        new = [one for one, is_there in zip(objects, there, strict=True) if not is_there]
        if new:
            self.write_all(new, durable=durable)
        return new

    def write_all(self, files: Sequence[Stored], *, durable: bool = False) -> None:
        """Each file appears whole or not at all. The files share the calls for their room.

        After a power cut a file may be torn, which the object's checksum shows. An object without one must be `durable`.
        """
        left, may_repeat = list(files), True
        while left:
            try:
                with self._trusted_top() as top:
                    self._write_first(left, top, durable=durable)
                may_repeat = True
            except FileNotFoundError:  # somebody has emptied `disk_dir`
                if not may_repeat:
                    raise
                self._make_folders()
                may_repeat = False
            except _RefusedError:
                if not (may_repeat and self._limit.lower()):
                    raise
                may_repeat = False

    def _write_first(self, left: list[Stored], top: str, *, durable: bool) -> None:
        """Write as many files as get room at once, and take them out of `left`."""
        places = [(layout.subfolder_of(file.key), file.size) for file in left]
        reserved = range(self._limit.reserve(places))
        written = set()

        def publish(index: int) -> None:
            key, row, size = left[index]
            self._publish(top, self.path(key, top), row, size, durable=durable)
            written.add(index)
            if self.distance.is_far():  # otherwise CephFS makes another client wait up to 5 s for the renamed file
                self.touch(key)

        try:
            for cache_prefix in {layout.cache_prefix_of(file.key) for file in left} - {""}:
                self._note_prefix(top, cache_prefix)
            self.distance.each(publish, reserved, kind=Call.WRITE, size=max(size for _, size in places))
        except OSError as error:
            self._limit.release([places[index] for index in reserved if index not in written])
            if error.errno in FULL:
                raise _RefusedError(error.errno, f"{error.strerror}; free some space, or raise the quota") from error
            raise
        finally:
            left[:] = [file for index, file in enumerate(left) if index not in written]

    def _note_prefix(self, top: str, cache_prefix: str) -> None:
        path = f"{top}/{PREFIXES}/{layout.digest(cache_prefix)}"
        if not os.access(path, os.F_OK):
            text = cache_prefix.encode(errors="surrogatepass")
            self._publish(top, path, memoryview(text), len(text), durable=True)

    def _publish(self, top: str, path: str, row: memoryview, size: int, *, durable: bool) -> None:
        unfinished = f"{top}/{NEW}/{uuid.uuid4().hex}.part"
        file = self._access.create(unfinished, os.O_WRONLY)
        try:
            try:
                fill_file(file, row, size)
                if durable:
                    os.fdatasync(file)
            finally:
                os.close(file)
            try:
                os.rename(unfinished, path)
            except FileNotFoundError:
                self._access.make_folder(os.path.dirname(path))
                os.rename(unfinished, path)
        except OSError:
            with contextlib.suppress(OSError):
                os.unlink(unfinished)
            raise

    def tidy(self) -> None:
        """Remove what killed writers have left, and correct some counters. A writer calls this often; it acts once a minute."""
        self._open_if_repaired()
        if self.is_writable and real_time() >= self._tidied_at + TIDY_EVERY_S:
            self._tidied_at = real_time()
            self._check()
            self._limit.correct()
            self._remove_unfinished()

    def _remove_unfinished(self, just_written: str = "usage", older_s: float = ABANDONED_S) -> None:
        now = os.stat(f"{self._top}/{just_written}").st_mtime  # the file server's clock
        with os.scandir(f"{self._top}/{NEW}") as files:
            for file in files:
                with contextlib.suppress(FileNotFoundError):
                    if _UNFINISHED.fullmatch(file.name) and abs(now - file.stat().st_mtime) >= older_s:
                        os.unlink(file.path)

    # -- removing --------------------------------------------------------------

    def remove(self, key: str) -> bool:
        """False if there is no such file."""
        path = self.path(key)
        try:
            size = os.lstat(path).st_size
            if not self.is_writable:
                raise OSError(errno.EROFS, "the disk tier is read-only", path)
            os.unlink(path)
        except FileNotFoundError:
            return False
        self._limit.release([(layout.subfolder_of(key), size)])
        return True

    def clear(self, selects: Selects) -> int:
        """Only within `clearing` is it certain that no copy brings an object back."""
        self._check_for_removal()
        removed = 0
        for subfolder, files in enumerate(self._files_with(selects)):
            sizes = self.distance.each(_delete, [file.path for _, file in files], kind=Call.DELETE)
            if gone := [(subfolder, size) for size in sizes if size is not None]:
                self._limit.release(gone)
            removed += len(gone)
        return removed

    @contextmanager
    def clearing(self) -> Iterator[bool]:
        """Nobody copies between memory and disk meanwhile, so no copy brings a removed object back. Raises TimeoutError.

        The first lock keeps new copies from starting. Without it, a busy fleet would never let go of the second lock.
        """
        if not os.path.isdir(self._top):  # the root may be the mount point of an absent volume, so it gets no lock file
            yield True
            if os.path.isdir(self._top):
                remedy = (
                    "an engine began to use this disk tier during the clear, so objects may be back; clear once more"
                )
                raise ConfigError("disk_dir", str(self.root), remedy)
            return
        with (
            locked(f"{self._top}/clear.lock", self._access, CLEAR_WAIT_S) as lock,
            locked(f"{self._top}/copy.lock", self._access, CLEAR_WAIT_S),
        ):
            os.pwrite(lock, uuid.uuid4().hex.encode(), 0)
            with contextlib.suppress(FileNotFoundError):  # no KV is being written, so these files are a killed writer's
                self._remove_unfinished("clear.lock", older_s=0)
            yield True

    def last_sweep(self) -> int:
        self._check_for_removal()
        try:
            return int.from_bytes(Path(self._top, "sweep.lock").read_bytes()[:_TIME_BYTES], "little")
        except FileNotFoundError:
            return 0

    def note_sweep(self, now: int) -> None:
        """A tier without writers would keep what a killed one has left, so this also removes that."""
        with contextlib.suppress(FileNotFoundError):  # no engine has written here yet
            with locked(f"{self._top}/sweep.lock", self._access, CLEAR_WAIT_S) as lock:
                os.write(lock, now.to_bytes(_TIME_BYTES, "little"))
            self._remove_unfinished("sweep.lock")

    def last_clear(self) -> bytes:
        try:
            return Path(self._top, "clear.lock").read_bytes()
        except FileNotFoundError:
            return b""

    @contextmanager
    def copying(self) -> Iterator[bool]:
        """Whether the caller may copy objects between memory and disk. A copy must read and write within this block."""
        self._check()
        if not self.is_writable and not os.path.exists(f"{self._top}/copy.lock"):
            yield True  # the tier was shipped without its lock files, and no writer has used it since
            return
        with contextlib.ExitStack() as held:
            allowed = False
            if not os.path.isdir(self._top):
                self._make_folders()
            with contextlib.suppress(TimeoutError), locked(f"{self._top}/clear.lock", self._access, 0, shared=True):
                held.enter_context(locked(f"{self._top}/copy.lock", self._access, 0, shared=True))
                allowed = True
            yield allowed


def _delete(path: str) -> int | None:
    """The file's size. None if another process has deleted it."""
    try:
        size = os.lstat(path).st_size
        os.unlink(path)
    except FileNotFoundError:
        return None
    return size


def read_file(file: int, row: memoryview) -> int:
    """See `DiskTier.read_into`."""
    done = _direct(file, os.preadv, row[: len(row) - len(row) % PAGE])
    if done % PAGE:  # only the file's end cuts a page, so the usual read needs no further call
        return done
    size = os.fstat(file).st_size
    wanted = min(size, len(row))
    _use_page_cache(file)
    while done < wanted:
        if not (more := os.preadv(file, [row[done:wanted]], done)):
            return done  # somebody has cut the file meanwhile
        done += more
    return size


def fill_file(file: int, row: memoryview, size: int) -> None:
    pages = size + -size % PAGE
    done = _direct(file, os.pwritev, row[:pages]) if pages <= len(row) else 0
    if done > size:
        os.ftruncate(file, size)
    while done < size:
        _use_page_cache(file)
        done += os.pwritev(file, [row[done:size]], done)


def _direct(file: int, move: Callable[[int, list[memoryview], int], int], pages: memoryview) -> int:
    """Read or write whole pages past the page cache. Returns how many bytes were moved; the caller moves the rest."""
    try:
        fcntl.fcntl(file, fcntl.F_SETFL, os.O_DIRECT)
        return move(file, [pages], 0)
    except OSError as error:
        # The file system has no O_DIRECT, the memory does not begin at a page, or the kernel cannot pin this memory.
        if error.errno not in (errno.EINVAL, errno.EFAULT, errno.EOPNOTSUPP):
            raise
        return 0


def _use_page_cache(file: int) -> None:
    fcntl.fcntl(file, fcntl.F_SETFL, 0)
