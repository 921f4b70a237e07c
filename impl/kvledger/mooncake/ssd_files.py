"""Reads and deletes the files of Mooncake's SSD tier, without Mooncake.

A bucket is two files. `N.bucket` has the key and then the bytes of each object. `N.meta` is a protobuf message that says where
they lie, and is written last. Neither file ever changes, and a younger bucket has a higher number.
"""

import contextlib
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kvledger.keys import DEFAULT_TENANT

FILE_NAME = re.compile(r"(0|[1-9][0-9]*)\.(bucket|meta)")
_LONGEST_META = 16 << 20
_KEYS, _PLACES = 2, 3  # fields of the message
_OFFSET, _SIZE = 1, 3  # fields of a place
_NUMBER, _BYTES = 0, 2  # protobuf's wire types


@dataclass(frozen=True, slots=True)
class StoredObject:
    """One object of a bucket. `name` is the key as the files have it: behind its tenant and a zero byte."""

    name: bytes
    offset: int
    size: int

    @property
    def key(self) -> str:
        return self.name.rpartition(b"\0")[2].decode(errors="replace")

    @property
    def tenant_id(self) -> str:
        return self.name.rpartition(b"\0")[0].decode(errors="replace") or DEFAULT_TENANT


@dataclass(frozen=True, slots=True, order=True)
class Bucket:
    """Buckets sort from old to young. Each method may raise OSError."""

    number: int
    folder: Path

    @property
    def data_path(self) -> Path:
        return self.folder / f"{self.number}.bucket"

    @property
    def meta_path(self) -> Path:
        return self.folder / f"{self.number}.meta"

    def objects(self) -> list[StoredObject]:
        """Raises ValueError if the metadata is damaged."""
        with self.meta_path.open("rb") as file:
            fields = list(_fields(file.read(_LONGEST_META)))
        names = [value for field, value in fields if field == _KEYS]
        places = [value for field, value in fields if field == _PLACES]
        if not names:
            raise ValueError(f"{self.meta_path} names no object")
        return [_stored_object(name, place) for name, place in zip(names, places, strict=True)]

    def read(self, stored: StoredObject) -> bytes:
        """The object's bytes. Raises ValueError if the file is cut off, or has another key in that place."""
        with self.data_path.open("rb") as file:
            if stored.offset + len(stored.name) + stored.size > os.fstat(file.fileno()).st_size:
                raise ValueError(f"{self.data_path} is cut off")
            file.seek(stored.offset)
            if file.read(len(stored.name)) != stored.name:
                raise ValueError(f"{self.data_path} does not have the object that its metadata names")
            return file.read(stored.size)

    def delete(self) -> bool:
        """False if the metadata was gone already. The metadata goes first, so a kill leaves no metadata without its bytes."""
        had_metadata = True
        try:
            self.meta_path.unlink()
        except FileNotFoundError:
            had_metadata = False
        self.data_path.unlink(missing_ok=True)
        return had_metadata


def buckets_in(folder: Path) -> list[Bucket]:
    """The buckets of one owner's folder, oldest first. A bucket may lack one of its files."""
    numbers = set()
    with contextlib.suppress(FileNotFoundError), os.scandir(folder) as files:
        for file in files:
            name = FILE_NAME.fullmatch(file.name)
            if name and file.is_file(follow_symlinks=False):
                numbers.add(int(name[1]))
    return [Bucket(number, folder) for number in sorted(numbers)]


def trim(folder: Path, limit_bytes: int) -> int:
    """Delete the oldest buckets until the rest fits into the limit. Returns their number. No owner may serve the folder."""
    newer_bytes, deleted = 0, 0
    for bucket in reversed(buckets_in(folder)):
        with contextlib.suppress(FileNotFoundError):
            newer_bytes += bucket.data_path.stat().st_size
        if newer_bytes > limit_bytes:
            bucket.delete()
            deleted += 1
    return deleted


def _stored_object(name: int | bytes, place: int | bytes) -> StoredObject:
    if not isinstance(name, bytes) or not isinstance(place, bytes):
        raise ValueError("a key or a place is a number")
    numbers = {field: value for field, value in _fields(place) if isinstance(value, int)}
    if not numbers.get(_SIZE):
        raise ValueError("an object has no size")
    return StoredObject(name, numbers.get(_OFFSET, 0), numbers[_SIZE])  # protobuf leaves a zero out


def _fields(message: bytes) -> Iterator[tuple[int, int | bytes]]:
    """The number and the value of each field. Raises ValueError."""
    position = 0
    while position < len(message):
        tag, position = _varint(message, position)
        value, position = _varint(message, position)
        field, wire_type = divmod(tag, 8)
        if wire_type == _NUMBER:
            yield field, value
        elif wire_type == _BYTES and position + value <= len(message):
            yield field, message[position : position + value]
            position += value
        else:
            raise ValueError("a field is cut off, or of an unknown type")


def _varint(message: bytes, position: int) -> tuple[int, int]:
    """The number at this position, and the position behind it."""
    value = 0
    for index, byte in enumerate(message[position : position + 10]):
        value |= (byte & 0x7F) << (7 * index)
        if byte < 0x80:
            return value, position + index + 1
    raise ValueError("a number is cut off")
