"""Reads many files in one call, without Python's interpreter lock. In Python, each file would take that lock four times.

The loop knows only the usual case: the file exists, can be read past the page cache, and ends within a page of its row.
It stops at any other file, and `DiskTier.read_into` then finds the cause.
"""

import ctypes
import functools
import os
from collections.abc import Sequence

from kvledger.runtime.compiled import Compiled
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


@functools.cache
def compiled_reads() -> Compiled | None:
    """None if llvmlite does not work here. The rank's log then names the cause for its copies."""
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
