"""The record of long checks: `.ci/passed` has the hash of each check's inputs from the run in which the check passed.

A check is *due* if its inputs now have another hash. Only a run writes the record, so checks may be run in any number of pieces.
"""

import fcntl
import hashlib
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
HASH_DIGITS = 16


def files_of(part: Path) -> Iterator[Path]:
    """The file itself, or the files of a folder without its prose and what Python and pip have made."""
    if not part.is_dir():
        yield part
        return
    for file in part.rglob("*"):
        is_made = any(
            name in ("__pycache__", "build") or name.endswith(".egg-info") for name in file.relative_to(part).parts
        )
        if file.is_file() and file.suffix != ".md" and not is_made:
            yield file


def hash_texts(texts: Iterable[str]) -> str:
    return hashlib.sha256("\0".join(texts).encode()).hexdigest()[:HASH_DIGITS]


def is_among(name: str, parts: Collection[str]) -> bool:
    """Whether a file's name begins with one of these paths, and with none of the paths that follow a `!`."""
    left_out = tuple(part[1:] for part in parts if part.startswith("!"))
    return name.startswith(tuple(parts)) and not name.startswith(left_out)


def hash_files(parts: Collection[str], root: Path = ROOT) -> str:
    """One hash of the names and bytes of these files and folders. A missing file counts as its name alone."""
    texts = []
    for file in sorted({file for part in parts if not part.startswith("!") for file in files_of(root / part)}):
        name = file.relative_to(root).as_posix()
        if not is_among(name, parts):
            continue
        texts.append(name)
        if file.exists():
            texts.append(hashlib.sha256(file.read_bytes()).hexdigest())
    return hash_texts(texts)


class Record:
    """A file with one line for each check: the hash, a blank, and the name."""

    def __init__(self, path: Path = ROOT / ".ci" / "passed") -> None:
        self._path = path

    def read(self) -> dict[str, str]:
        """The hash of each check that has passed, by the check's name."""
        if not self._path.exists():
            return {}
        with self._path.open(encoding="utf-8") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            return _parse(file)

    def note(self, name: str, inputs: str, *, passed: bool) -> None:
        """Write down the end of a run. A failure withdraws an earlier pass with the same inputs."""
        self._path.parent.mkdir(exist_ok=True)
        with self._path.open("a+", encoding="utf-8") as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # tests run in several processes
            file.seek(0)
            hashes = _parse(file)
            if passed:
                hashes[name] = inputs
            elif hashes.get(name) == inputs:
                del hashes[name]
            file.truncate(0)
            file.writelines(f"{hashes[check]} {check}\n" for check in sorted(hashes))


def _parse(lines: Iterable[str]) -> dict[str, str]:
    hashes = {}
    for line in lines:
        inputs, _, name = line.rstrip("\n").partition(" ")
        if len(inputs) == HASH_DIGITS:  # not the markers of a merge conflict
            hashes[name] = inputs
    return hashes
