"""Digests of weight files: what samples see, and when a whole reading is kept."""

import fcntl
import functools
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save_file

from kvledger.identity import digest_cache, weights
from kvledger.identity.digest_cache import DigestCache
from kvledger.identity.weights import served_files
from kvledger.secret import Secret
from tests.support.secret_files import FIRST
from tests.unit.identity.engines import counted_reads, poke, restart, save_tensors, tensors

weights_digest = functools.partial(weights.weights_digest, cache=DigestCache())


@pytest.fixture
def cache(tmp_path: Path) -> Path:
    return tmp_path / "cache" / "kvledger"


@pytest.fixture
def sampled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every checkpoint is a large one."""
    monkeypatch.setattr(weights, "FULL_BELOW", 0)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """The weights of a small model."""
    save_tensors(tmp_path / "model.safetensors", 0)
    return tmp_path / "model.safetensors"


@pytest.mark.usefixtures("sampled")
def test_a_sample_of_each_tensor_is_seen(file: Path) -> None:
    """The fault that was: samples at regular places in the file, and whole layers between them."""
    save_file(tensors(40), file)
    seen = {weights_digest([file], full=False)}
    for i in range(40):
        every = tensors(40)
        every[f"model.layers.{i}.weight"] += 1
        save_file(every, file)
        seen.add(weights_digest([file], full=False))
    assert len(seen) == 41


@pytest.mark.usefixtures("sampled")
def test_a_row_of_changes_as_long_as_a_stride_is_seen(file: Path) -> None:
    save_file({"w": torch.zeros(4 * 1024**2)}, file)
    before = weights_digest([file], full=False)
    for at in range(1024, 15 * 1024**2, 1_234_567):
        poke(file, at, weights.STRIDE + weights.SAMPLE_BYTES)
        assert weights_digest([file], full=False) != before
        save_file({"w": torch.zeros(4 * 1024**2)}, file)


def test_samples_do_not_see_a_byte_between_them_and_full_does(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_file({"w": torch.zeros(4 * 1024**2)}, file)
    whole = weights_digest([file], full=False)
    monkeypatch.setattr(weights, "FULL_BELOW", 0)
    samples, full = weights_digest([file], full=False), weights_digest([file])
    poke(file, 100_000, 1)
    assert weights_digest([file], full=False) == samples
    assert weights_digest([file]) != full
    assert full == whole


@pytest.mark.usefixtures("sampled")
def test_a_byte_anywhere_in_a_torch_archive_is_seen_by_its_checksum(tmp_path: Path) -> None:
    one, other = tmp_path / "one.bin", tmp_path / "other.bin"
    big = torch.zeros(4 * 1024**2)
    torch.save({"w": big}, one)
    big[25_001] = 1.0
    torch.save({"w": big}, other)
    assert weights_digest([one], full=False) != weights_digest([other], full=False)


@pytest.mark.usefixtures("sampled")
def test_the_number_of_samples_is_bounded(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(weights, "MAX_SAMPLES", 100)
    save_file({f"w{i}": torch.zeros(512 * 1024) for i in range(20)}, file)
    reads = counted_reads(monkeypatch)
    weights_digest([file], full=False)
    assert 60 <= len(reads) <= 100


@pytest.mark.parametrize(
    "content", [b"", b"\xff" * 4000, (10).to_bytes(8, "little") + b'{"a": [1]}', b"PK\x03\x04rest"]
)
def test_a_broken_file_counts_as_a_whole(content: bytes, file: Path) -> None:
    file.write_bytes(content)
    before = weights_digest([file], full=False)
    file.write_bytes(content + b"!")
    assert weights_digest([file], full=False) != before


def after_restart(file: Path, cache: DigestCache | None = None) -> str:
    restart()
    return weights_digest([file], cache=cache or DigestCache())


def test_a_cached_digest_is_used_until_a_file_changes(file: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = after_restart(file)
    reads = counted_reads(monkeypatch)
    assert (after_restart(file), reads) == (first, [])
    times = file.stat()
    poke(file, 100_000, 1)
    os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))  # as `cp -p` and `rsync --inplace` do
    assert after_restart(file) != first
    assert len(list(cache.glob("*.digest"))) == 1


def test_a_cached_digest_outlives_a_new_mount_of_its_volume(file, monkeypatch):
    """Each pod mounts a network volume under another device number."""
    after_restart(file)
    reads, stat = counted_reads(monkeypatch), Path.stat

    def remounted(path, **options):
        found = stat(path, **options)
        fields = {name: getattr(found, name) for name in dir(found) if name.startswith("st_")}
        return SimpleNamespace(**fields | {"st_dev": found.st_dev + 1})

    monkeypatch.setattr(Path, "stat", remounted)
    after_restart(file)
    assert reads == []


def test_a_file_that_changes_while_it_is_read_leaves_no_digest(file, cache):
    assert DigestCache().digest("full", [file], lambda: poke(file, 100_000, 1) or "mixed") == "mixed"
    assert after_restart(file) == weights_digest([file], cache=None)


def test_a_damaged_cached_digest_is_made_anew(file: Path, cache: Path) -> None:
    first = after_restart(file)
    (kept_file,) = cache.glob("*.digest")
    for damage in (b"", b"\xff", b"a b", kept_file.read_bytes().replace(first.encode(), b"0" * 32)):
        kept_file.write_bytes(damage)
        assert after_restart(file) == first


def test_nobody_without_the_secret_can_forge_a_cached_digest(file, tmp_path):
    signed, open_to_all = DigestCache(str(tmp_path / "a"), Secret(FIRST)), DigestCache(str(tmp_path / "b"))
    first = after_restart(file, signed)
    open_to_all.digest("full", [file], lambda: "forged")
    assert after_restart(file, open_to_all) == "forged"
    next((tmp_path / "b").glob("*.digest")).replace(next((tmp_path / "a").glob("*.digest")))
    assert after_restart(file, signed) == first


@pytest.mark.parametrize("home", ["a file", "none"])
def test_a_cache_folder_that_cannot_be_made_costs_only_the_keeping(home, file, monkeypatch, caplog):
    """A container may run with a user id which /etc/passwd does not list."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(file))
    if home == "none":
        for name in ("XDG_CACHE_HOME", "HOME"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setattr("os.getuid", lambda: 2_000_000_123)
    assert after_restart(file) == weights_digest([file], cache=None)
    reads = counted_reads(monkeypatch)
    weights_digest([file], cache=DigestCache())
    assert (reads, ["digest_dir" in line for line in caplog.messages]) == ([], [True])


def test_a_folder_whose_name_is_not_utf_8_has_a_cached_digest(tmp_path, file, cache):
    (folder := tmp_path / os.fsdecode(b"mod\xe8le")).mkdir()
    moved = file.rename(folder / file.name)
    assert after_restart(moved) == weights_digest([moved], cache=None)
    assert list(cache.glob("*.digest"))


def test_waiting_for_another_reader_has_a_bound(file: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digest_cache, "LOCK_WAIT_S", 0.0)
    first = after_restart(file)
    (lock,) = cache.glob("*.lock")
    with lock.open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert after_restart(file) == first
    with digest_cache._READING:
        assert after_restart(file) == first


def test_a_long_reading_shows_its_progress(monkeypatch, caplog):
    monkeypatch.setattr(weights, "_PROGRESS_S", 0.0)
    caplog.set_level("INFO", "kvledger")
    assert weights.in_parallel(str.upper, {"a": 10**9, "b": 2 * 10**9}) == {"a": "A", "b": "B"}
    assert "3.0 of 3.0 GB" in caplog.messages[-1]


@pytest.mark.parametrize(
    ("load_format", "served"),
    [
        ("auto", ["a.safetensors", "sub/s.pth"]),
        ("safetensors", ["a.safetensors", "sub/s.pth"]),
        ("pt", ["c.pt", "sub/s.pth"]),
        ("npcache", ["b.bin", "sub/s.pth"]),
        ("of_a_plugin", ["a.safetensors", "b.bin", "c.pt", "original/o.pth", "sub/s.pth"]),
    ],
)
def test_files_that_a_format_may_read(load_format: str, served: list[str], tmp_path: Path) -> None:
    for name in ("a.safetensors", "b.bin", "c.pt", "sub/s.pth", "original/o.pth", ".git/g.pt", "training_args.bin"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(b"x")
    found = [str(p.relative_to(tmp_path)) for p in served_files(tmp_path, load_format)]
    assert found == served
