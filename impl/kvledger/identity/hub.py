"""The local cache of the Hugging Face Hub: where a model's files are, and whether they are still what the Hub has sent.

The cache has a folder for each model. In it, `blobs/` has the files under their hashes, and `snapshots/COMMIT/` has links to them.
"""

import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from kvledger.identity.digest_cache import DigestCache
from kvledger.identity.weights import in_parallel

_COMMIT = re.compile(r"[0-9a-f]{40}")
_BLOB = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
"""Git's SHA-1, or the SHA-256 of a large file."""
LINK_DELAY_NS = 2 * 10**9
"""A download links each blob as soon as it has the blob. Some file systems round their times to seconds."""


def snapshot_commit(path: Path) -> str:
    """The commit of a snapshot folder in the Hub's local cache; "" for any other path."""
    inside = path.parent.name == "snapshots" and path.parent.parent.name.startswith("models--")
    return path.name if inside and _COMMIT.fullmatch(path.name) else ""


def commit_of(name: str, revision: object, cache: str | None = None, *, known: str | None = None) -> str:
    """The commit that a model's revision stands for, or "". `known` is the commit of a file that Transformers has read."""
    # vLLM resolves a branch once, into a text that says the branch and knows the commit.
    for commit in (getattr(revision, "resolved", None), revision, known):
        if _COMMIT.fullmatch(str(commit)):
            return str(commit)
    ref = _home(name, cache) / "refs" / str(revision or "main")
    return ref.read_text(encoding="utf-8").strip() if ref.is_file() else ""


def snapshot_of(name: str, commit: str, cache: str | None = None) -> Path:
    return _home(name, cache) / "snapshots" / commit


def _home(name: str, cache: str | None) -> Path:
    from huggingface_hub import constants

    return Path(cache or constants.HF_HUB_CACHE).expanduser() / f"models--{name.partition(':')[0].replace('/', '--')}"


class Snapshot:
    """The files of one commit."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._blobs = folder.parent.parent / "blobs"
        self._listed = _listing(folder.parent.parent / "trees" / f"{folder.name}.json")

    def has_sent(self, file: Path) -> bool:
        """Whether a small file has the content that the Hub has sent."""
        return any(self._belongs(file, _hash_of(file, digits)) for digits in (40, 64))

    def edited(self, files: Sequence[Path], cache: DigestCache) -> list[Path]:
        """Those of these large files for which the commit cannot stand.

        Nothing is read if the files have times that only a download leaves. Otherwise each blob is compared with its name once.
        """
        blobs = {file: blob for file in files if (blob := self._blob_of(file))}
        if blobs and not self._are_as_downloaded(blobs):

            def hashes() -> str:
                sizes = {blob: blob.stat().st_size for blob in blobs.values()}
                found = in_parallel(lambda blob: _hash_of(blob, len(blob.name)), sizes)
                return "".join(str(int(found[blob] == blob.name)) for blob in blobs.values())

            verdicts = cache.digest("blobs", list(blobs.values()), hashes)
            blobs = {file: blob for (file, blob), fits in zip(blobs.items(), verdicts, strict=True) if fits == "1"}
        return [file for file in files if file not in blobs]

    def _blob_of(self, file: Path) -> Path | None:
        if not file.is_symlink():
            return None
        target = file.parent / file.readlink()
        is_own = target.parent.resolve() == self._blobs.resolve() and self._belongs(file, target.name)
        return self._blobs / target.name if is_own else None

    def _belongs(self, file: Path, name: str) -> bool:
        """Whether the commit has this blob in the file's place. Without a listing, any blob of the model may be that one."""
        if self._listed is not None:
            return self._listed.get(file.relative_to(self._folder).as_posix()) == name
        return _BLOB.fullmatch(name) is not None and (self._blobs / name).exists()

    def _are_as_downloaded(self, blobs: Mapping[Path, Path]) -> bool:
        """Whether each blob was linked right after its last change, and some of them long before the others.

        A copy of the cache writes all blobs and then all links. So it can pass the first test, if it is quick or has one
        large file, but never both.
        """
        linked = {blob: self._first_linked_ns(file, blob) for file, blob in blobs.items()}
        for blob, at_ns in linked.items():
            stat = blob.stat()
            if stat.st_mtime_ns > at_ns or not 0 <= at_ns - stat.st_ctime_ns <= LINK_DELAY_NS:
                return False
        return max(linked.values()) - min(linked.values()) > LINK_DELAY_NS

    def _first_linked_ns(self, file: Path, blob: Path) -> int:
        """Later commits link the same blob again."""
        places = (snapshot / file.relative_to(self._folder) for snapshot in self._folder.parent.iterdir())
        links = (place for place in places if place.is_symlink() and place.readlink().name == blob.name)
        return min(link.lstat().st_mtime_ns for link in links)


def _listing(tree: Path) -> dict[str, str] | None:
    """The blob of each file of a commit, if the Hub's client has kept that list. The Hub may mask the hashes of a gated model."""
    try:
        files = json.loads(tree.read_bytes())["files"]
        listed = {name: file.get("lfs_sha256") or file["blob_id"] for name, file in files.items()}
    except (OSError, ValueError, KeyError):
        return None
    return listed if all(map(_BLOB.fullmatch, listed.values())) else None


def _hash_of(file: Path, digits: int) -> str:
    start = (
        hashlib.sha1(b"blob %d\0" % file.stat().st_size, usedforsecurity=False) if digits == 40 else hashlib.sha256()
    )
    with file.open("rb") as content:
        return hashlib.file_digest(content, lambda: start).hexdigest()
