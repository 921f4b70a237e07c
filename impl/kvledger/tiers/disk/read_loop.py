"""Reads many files in one call, without Python's interpreter lock. In Python, each file would take that lock four times.

The loop knows only the usual case: the file exists, can be read past the page cache, and ends within a page of its row.
It stops at any other file, and `DiskTier.read_into` then finds the cause. A second loop tells who can write the files.
"""

import ctypes
import errno
import functools
import os
import stat
import struct
from collections.abc import Sequence

from kvledger.runtime.access import ACL
from kvledger.runtime.compiled import Compiled
from kvledger.runtime.distrust import Facts, facts_of
from kvledger.tiers.disk.usage import PAGE

_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_DIRECT | os.O_CLOEXEC
# `worker/memory/copy_loop.py` explains how to read this language.
_SOURCE = f"""
define void @read_files(i64 %count, ptr %paths, ptr %rows, i64 %pitch, ptr %sizes) {{
start:
  br label %each
each:
  %n = phi i64 [0, %start], [%n.next, %whole]
  %path.at = getelementptr ptr, ptr %paths, i64 %n
  %path = load ptr, ptr %path.at
  %file = call i32 (ptr, i32, ...) @open(ptr %path, i32 {_FLAGS})
  %is_open = icmp sge i32 %file, 0
  br i1 %is_open, label %opened, label %done
opened:  ; Only the file's end cuts a page.
  %skip = mul i64 %n, %pitch
  %row = getelementptr i8, ptr %rows, i64 %skip
  %size = call i64 @read(i32 %file, ptr %row, i64 %pitch)
  call i32 @close(i32 %file)
  %in_last_page = srem i64 %size, {PAGE}
  %is_whole = icmp sgt i64 %in_last_page, 0
  br i1 %is_whole, label %whole, label %done
whole:
  %size.at = getelementptr i64, ptr %sizes, i64 %n
  store i64 %size, ptr %size.at
  %n.next = add i64 %n, 1
  %more = icmp ult i64 %n.next, %count
  br i1 %more, label %each, label %done
done:
  ret void
}}

declare i32 @open(ptr, i32, ...)
declare i64 @read(i32, ptr, i64)
declare i32 @close(i32)
"""
_AT_FDCWD, _AT_SYMLINK_NOFOLLOW, _STATX_MODE_AND_OWNER = -100, 0x100, 0x1B
_MODE_AT, _ACL_SIZE_AT, _ACL_AT, _RECORD_BYTES = 28, 256, 264, 512
_RECORD = struct.Struct(f"=20xIIH{_ACL_SIZE_AT - _MODE_AT - 2}xq{_RECORD_BYTES - _ACL_AT}s")
"""A `struct statx`, which is the same on every processor, and then the ACL. A size of -1 says that the ACL was not read."""
_INSPECTION = f"""
define void @inspect(i64 %count, ptr %paths, ptr %records, ptr %name) {{
start:
  br label %each
each:
  %n = phi i64 [0, %start], [%n.next, %next]
  %path.at = getelementptr ptr, ptr %paths, i64 %n
  %path = load ptr, ptr %path.at
  %record = getelementptr [{_RECORD_BYTES} x i8], ptr %records, i64 %n
  call i32 @statx(i32 {_AT_FDCWD}, ptr %path, i32 {_AT_SYMLINK_NOFOLLOW}, i32 {_STATX_MODE_AND_OWNER}, ptr %record)
  %mode.at = getelementptr i8, ptr %record, i64 {_MODE_AT}
  %mode = load i16, ptr %mode.at
  %mask = and i16 %mode, {stat.S_IWGRP}
  %may_grant = icmp ne i16 %mask, 0
  br i1 %may_grant, label %ask, label %next
ask:
  %acl = getelementptr i8, ptr %record, i64 {_ACL_AT}
  %size = call i64 @lgetxattr(ptr %path, ptr %name, ptr %acl, i64 {_RECORD_BYTES - _ACL_AT})
  %errno.at = call ptr @__errno_location()
  %errno = load i32, ptr %errno.at
  %has_failed = icmp slt i64 %size, 0
  %is_absent = icmp eq i32 %errno, {errno.ENODATA}
  %has_none = and i1 %has_failed, %is_absent
  %known = select i1 %has_none, i64 0, i64 %size
  %size.at = getelementptr i8, ptr %record, i64 {_ACL_SIZE_AT}
  store i64 %known, ptr %size.at
  br label %next
next:
  %n.next = add i64 %n, 1
  %more = icmp ult i64 %n.next, %count
  br i1 %more, label %each, label %done
done:
  ret void
}}

declare i32 @statx(i32, ptr, i32, i32, ptr)
declare i64 @lgetxattr(ptr, ptr, ptr, i64)
declare ptr @__errno_location()
"""
_ACL_NAME = ctypes.create_string_buffer(ACL.encode())


@functools.cache
def _compiled_inspection() -> Compiled | None:
    """None if llvmlite does not work here."""
    try:
        return Compiled(_INSPECTION, "inspect", 4)
    except Exception:  # noqa: BLE001 - the other way is only slower
        return None


@functools.cache
def compiled_reads() -> Compiled | None:
    """None if llvmlite does not work here. The rank's log then names the cause for its copies."""
    _compiled_inspection()  # each read needs both
    try:
        return Compiled(_SOURCE, "read_files", 5)
    except Exception:  # noqa: BLE001 - the other way is only slower
        return None


def read_files(paths: Sequence[str], rows: range) -> list[int]:
    """Read each file into its row, and return the sizes up to the first unusual file. `rows` has the rows' addresses."""
    if len(paths) > len(rows):
        raise IndexError(f"{len(paths)} files for {len(rows)} rows")
    loop = compiled_reads()
    if loop is None or not paths or rows.step % PAGE:
        return []
    names = (ctypes.c_char_p * len(paths))(*map(os.fsencode, paths))
    sizes = (ctypes.c_int64 * len(paths))()
    loop(len(paths), ctypes.addressof(names), rows.start, rows.step, ctypes.addressof(sizes))
    return [size for size in sizes if size]


def facts_of_each(paths: Sequence[str]) -> list[Facts | None]:
    """Like `facts_of` for each path, which also serves wherever the loop has failed."""
    loop = _compiled_inspection()
    if loop is None or not paths:
        return list(map(facts_of, paths))
    names = (ctypes.c_char_p * len(paths))(*map(os.fsencode, paths))
    records = ctypes.create_string_buffer(len(paths) * _RECORD_BYTES)
    loop(len(paths), ctypes.addressof(names), ctypes.addressof(records), ctypes.addressof(_ACL_NAME))
    return [
        Facts(mode, user, group, acl[:size]) if mode and size >= 0 else facts_of(path)
        for path, (user, group, mode, size, acl) in zip(paths, _RECORD.iter_unpack(records.raw), strict=True)
    ]
