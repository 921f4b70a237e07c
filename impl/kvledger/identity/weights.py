"""What weight files hold, as one digest: every tensor counts, whatever file or folder it lies in.

A checkpoint is read as regions: the tensors of a safetensors file, the records of a PyTorch archive, else the whole
file. Every byte counts. Only with `weights_digest: sampled` is a large checkpoint known by samples of each region.
"""

import hashlib
import json
import logging
import os
import struct
import zipfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

from kvledger.identity.digest_cache import DigestCache
from kvledger.runtime.clock import running_time

logger = logging.getLogger(__name__)


SUFFIXES = (".safetensors", ".bin", ".pt", ".pth", ".gguf", ".tensors", ".ckpt", ".npz")

FULL_BELOW = 256 * 1024**2
"""Checkpoints up to this many bytes are always read whole."""
SAMPLE_BYTES = 4096
STRIDE = 512 * 1024
"""In a large checkpoint there is a sample at least this often in a tensor, as far as the next two bounds allow."""
TENSOR_SAMPLES = 64
"""Most samples of one tensor."""
MAX_SAMPLES = 1 << 17
"""Most samples of a checkpoint, but 3 of each tensor always: a start must not wait for more than seconds."""
_THREADS = 16
_PROGRESS_S = 10.0
_PIECE = 1024**2
_MAX_HEADER = 100 * 1024**2

# vLLM takes safetensors before .bin before .pt for all of these: the same files, read in another way.
FILE_FORMATS = ("auto", "hf", "safetensors", "fastsafetensors", "instanttensor", "runai_streamer")
_ONE_KIND = {"mistral": ("consolidated*.safetensors",), "pt": ("*.pt",), "npcache": ("*.bin", "*.pt")}
_TRAINING = ("training_args.bin", "optimizer.bin", "optimizer.pt", "scheduler.pt", "scaler.pt", "rng_state.pth")


@dataclass(frozen=True, slots=True)
class Region:
    """Bytes of a file that belong together. `label` is all else that is known of them: name, type, shape, checksum."""

    label: str
    path: Path
    start: int
    size: int


# -- which files -----------------------------------------------------------


def served_files(folder: Path, load_format: str) -> list[Path]:
    """The weight files of `folder` that vLLM may read for `load_format`; all it could not rule out.

    Subfolders count, hidden ones and Llama's `original` do not. With a format that is not known here all files do.
    """
    known = load_format in FILE_FORMATS or load_format in _ONE_KIND
    files = [p for p in _walk(folder, skip_original=known) if p.suffix in SUFFIXES and p.name not in _TRAINING]
    if not known:
        return files
    top = [p for p in files if p.parent == folder]
    if load_format == "runai_streamer" and (streamed := [p for p in top if p.suffix == ".safetensors"]):
        return streamed + [p for p in files if p.parent != folder]  # this loader ignores the index
    return _chosen(folder, top, load_format) + [p for p in files if p.parent != folder]


def _walk(folder: Path, *, skip_original: bool) -> list[Path]:
    found = []
    for root, folders, names in os.walk(folder):
        folders[:] = [f for f in folders if not f.startswith(".") and not (skip_original and f == "original")]
        found += [path for name in names if (path := Path(root, name)).is_file()]  # no broken link, no pipe
    return sorted(found)


def _chosen(folder: Path, top: list[Path], load_format: str) -> list[Path]:
    consolidated = [p for p in top if p.match("consolidated*.safetensors")]
    patterns = _ONE_KIND.get(load_format, ("*.safetensors", "*.bin", "*.pt"))
    if load_format == "auto" and consolidated:
        patterns = _ONE_KIND["mistral"]
    for pattern in patterns:
        matching = [p for p in top if p.match(pattern)]
        if matching:
            stem = "consolidated" if pattern.startswith("consolidated") else "model"
            return _indexed(folder / f"{stem}.safetensors.index.json", matching)
    return top


def _indexed(index: Path, files: list[Path]) -> list[Path]:
    """Those of `files` that the index names, if there is one."""
    if not index.is_file() or files[0].suffix != ".safetensors":
        return files
    named = set(json.loads(index.read_text(encoding="utf-8"))["weight_map"].values())
    return [p for p in files if p.name in named]


# -- what they hold --------------------------------------------------------


def weights_digest(files: Sequence[Path], *, full: bool = True, cache: DigestCache | None) -> str:
    """32 hex digits over all regions of `files`; no file's name, nor how tensors are spread over files, matters.

    Without `full`, a large checkpoint is only sampled. With a `cache`, the files are read once for each of their states.

    Raises:
        OSError: a file cannot be read.
    """
    whole = full or is_small(files)
    if cache is None:
        return _digest(files, whole=whole)
    return cache.digest("full" if whole else "sampled", files, lambda: _digest(files, whole=whole))


def is_small(files: Iterable[Path]) -> bool:
    return sum(file.stat().st_size for file in files) <= FULL_BELOW


def _digest(files: Sequence[Path], *, whole: bool) -> str:
    notes: set[str] = set()
    regions = [region for path in files for region in _regions(path, notes)]
    share = min(1.0, MAX_SAMPLES / max(1, sum(_wanted(r) for r in regions)))
    parts = in_parallel(lambda region: _region_digest(region, whole, share), {r: r.size for r in regions})
    digest = hashlib.sha256("\n".join(sorted(notes)).encode())
    for part in sorted(parts[region] for region in regions):
        digest.update(part)
    return digest.hexdigest()[:32]


def in_parallel[T, R](read: Callable[[T], R], sizes: Mapping[T, int]) -> dict[T, R]:
    """Reads all items on several threads, and logs the progress. `sizes` has the bytes of each item.

    No item waits in the pool, because a process whose start has failed would read all such items before it could exit.
    """
    results: dict[T, R] = {}
    running: dict[Future[R], T] = {}
    waiting = list(reversed(list(sizes)))
    next_line = running_time() + _PROGRESS_S
    with ThreadPoolExecutor(_THREADS, "kvledger-digest") as pool:
        while waiting or running:
            while waiting and len(running) < _THREADS:
                item = waiting.pop()
                running[pool.submit(read, item)] = item
            for done in wait(running, _PROGRESS_S, FIRST_COMPLETED).done:
                results[running.pop(done)] = done.result()
            if running_time() > next_line:
                next_line = running_time() + _PROGRESS_S
                gigabytes = sum(sizes[item] for item in results) / 1e9, sum(sizes.values()) / 1e9
                logger.info("kvledger: has read %.1f of %.1f GB of the checkpoint, to identify it once", *gigabytes)
    return results


def _wanted(region: Region) -> int:
    """Samples that a region should have; a file that could not be taken apart has no bound of its own."""
    strides = -(-region.size // STRIDE)
    return max(3, strides if region.label == "file" else min(TENSOR_SAMPLES, strides))


def _region_digest(region: Region, whole: bool, share: float) -> bytes:
    digest = hashlib.sha256(f"{region.label}:{region.size};".encode())
    samples = max(3, int(_wanted(region) * share))
    with region.path.open("rb", buffering=0) as file:
        fd = file.fileno()
        if whole or region.size <= samples * SAMPLE_BYTES:
            for at in range(0, region.size, _PIECE):
                digest.update(os.pread(fd, min(_PIECE, region.size - at), region.start + at))
        else:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)  # no read-ahead of 128 KiB around 4 KiB
            for i in range(samples):
                at = (region.size - SAMPLE_BYTES) * i // (samples - 1)
                digest.update(os.pread(fd, SAMPLE_BYTES, region.start + at))
    return digest.digest()


def _regions(path: Path, notes: set[str]) -> Iterable[Region]:
    """The file taken apart; whole if its format is not known or its header is broken. `notes`: metadata beside them."""
    size = path.stat().st_size
    try:
        if path.suffix == ".safetensors":
            return list(_tensors(path, size, notes))
        if zipfile.is_zipfile(path):
            return list(_records(path))
    except (ValueError, KeyError, TypeError, AttributeError, struct.error, zipfile.BadZipFile):
        pass  # nothing is lost: the whole file counts
    return [Region("file", path, 0, size)]


def _tensors(path: Path, size: int, notes: set[str]) -> Iterable[Region]:
    """Every tensor that the header of a safetensors file lists.

    Raises:
        ValueError: not such a file.
    """
    with path.open("rb") as f:
        (length,) = struct.unpack("<Q", f.read(8))
        if length > min(size, _MAX_HEADER):
            raise ValueError("header longer than the file")
        header = json.loads(f.read(length))
    meta = {k: v for k, v in header.pop("__metadata__", {}).items() if k not in ("format", "total_size")}
    for name, entry in header.items():
        begin, end = entry["data_offsets"]
        if not 0 <= begin <= end <= size - 8 - length:
            raise ValueError(f"{name} lies outside the file")
        yield Region(f"{name}:{entry['dtype']}:{entry['shape']}", path, 8 + length + begin, end - begin)
    if meta:
        notes.add(json.dumps(meta, sort_keys=True))


def _records(path: Path) -> Iterable[Region]:
    """Every record of a PyTorch archive, with the CRC-32 that its directory has over all of its bytes."""
    with zipfile.ZipFile(path) as archive, path.open("rb") as f:
        for info in archive.infolist():
            name = info.filename.partition("/")[2]  # the first part is the file's own name
            if name.startswith(".data/"):
                continue
            f.seek(info.header_offset + 26)
            name_length, extra_length = struct.unpack("<HH", f.read(4))
            start = info.header_offset + 30 + name_length + extra_length
            yield Region(f"{name}:{info.CRC:08x}:{info.file_size}", path, start, info.compress_size)
