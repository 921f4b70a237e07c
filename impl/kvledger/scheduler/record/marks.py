"""Marks recognise a text wherever it stands in a prompt. A block's id cannot, because it depends on all earlier tokens.

A rolling hash covers each window of 32 tokens, and a window with a small hash becomes a mark. So equal texts get equal marks.
The key decides the hash, so a reader cannot tell which windows a guessed text would choose.
The loop is compiled, and reads vLLM's tokens where they lie. A copy of a list would double the record's time.
"""

from array import array
from collections.abc import Sequence
from itertools import accumulate, pairwise

import numpy as np

from kvledger.compiled import Compiled
from kvledger.scheduler.record.ids import Ids, random_bytes
from kvledger.sizing.format import MARK_EVERY, POSITION_BITS, WINDOW

TABLE_BITS = 10
"""The hash takes one random number for a token's low bits, and one for its high bits."""
DENSEST = 8
"""A text that repeats itself may have a mark in most windows. It gets at most one mark for so many tokens."""
ROW_BYTES = 16
"""The loop writes a hash and a position for each window that it chooses."""

_FROM_ARRAY = "%token.at = getelementptr i32, ptr %tokens, i64 %n"
# In CPython, a list's length is followed by the address of its items. A number's first digit has 30 bits, which hold any token.
# The numbers lie scattered in memory, so the loop asks the processor for them in advance.
_FROM_LIST = f"""%items.at = getelementptr i8, ptr %tokens, i64 {object.__basicsize__ + 8}
  %items = load ptr, ptr %items.at
  %ahead = add i64 %n, 96
  %is_within = icmp ult i64 %ahead, %end
  %later.n = select i1 %is_within, i64 %ahead, i64 %n
  %later.at = getelementptr ptr, ptr %items, i64 %later.n
  %later = load ptr, ptr %later.at
  %digit.at = getelementptr i8, ptr %later, i64 {int.__basicsize__}
  call void @llvm.prefetch.p0(ptr %digit.at, i32 0, i32 3, i32 1)
  %number.at = getelementptr ptr, ptr %items, i64 %n
  %number = load ptr, ptr %number.at
  %token.at = getelementptr i8, ptr %number, i64 {int.__basicsize__}"""


def _source(find_token: str) -> str:
    """`worker/memory/copy_loop.py` explains how to read this language. The first row gets the number of all rows."""
    return f"""
define void @scan(ptr %tokens, i64 %first, i64 %end, ptr %table, ptr %rows) {{
start:
  store i64 1, ptr %rows
  %count = sub i64 %end, %first
  %most = udiv i64 %count, {DENSEST}
  %first_whole = add i64 %first, {WINDOW - 1}
  br label %each
each:
  %n = phi i64 [%first, %start], [%n.next, %next]
  %before = phi i64 [0, %start], [%hash, %next]
  {find_token}
  %token = load i32, ptr %token.at
  %low = and i32 %token, {(1 << TABLE_BITS) - 1}
  %rest = lshr i32 %token, {TABLE_BITS}
  %high = and i32 %rest, {(1 << TABLE_BITS) - 1}
  %low.at = getelementptr [{1 << TABLE_BITS} x i64], ptr %table, i32 0, i32 %low
  %high.at = getelementptr [{1 << TABLE_BITS} x i64], ptr %table, i32 1, i32 %high
  %of_low = load i64, ptr %low.at
  %of_high = load i64, ptr %high.at
  %of_token = xor i64 %of_low, %of_high
  %shifted = shl i64 %before, {64 // WINDOW}  ; The oldest token leaves the window.
  %hash = add i64 %shifted, %of_token
  %n.next = add i64 %n, 1
  %is_small = icmp ult i64 %hash, {(1 << 64) // MARK_EVERY}
  br i1 %is_small, label %small, label %next
small:
  %found = load i64, ptr %rows
  %has_room = icmp ult i64 %found, %most
  %is_whole = icmp uge i64 %n, %first_whole
  %varies = icmp ne i64 %hash, %before  ; All images have the same run of one token.
  %is_text = and i1 %is_whole, %varies
  %counts = and i1 %is_text, %has_room
  br i1 %counts, label %mark, label %next
mark:
  %hash.at = getelementptr [2 x i64], ptr %rows, i64 %found, i64 0
  store i64 %hash, ptr %hash.at
  %position.at = getelementptr [2 x i64], ptr %rows, i64 %found, i64 1
  store i64 %n, ptr %position.at
  %found.next = add i64 %found, 1
  store i64 %found.next, ptr %rows
  br label %next
next:
  %more = icmp ult i64 %n.next, %end
  br i1 %more, label %each, label %done
done:
  ret void
}}

declare void @llvm.prefetch.p0(ptr, i32, i32, i32)
"""


class Marker:
    """For the scheduler's thread. Making it raises if llvmlite does not work here."""

    def __init__(self) -> None:
        self._scan_array = Compiled(_source(_FROM_ARRAY), "scan", 5, keeps_lock=True)
        self._scan_list = Compiled(_source(_FROM_LIST), "scan", 5, keeps_lock=True)
        self._rows = array("Q")
        self._key = b""
        self._table = array("Q")
        tokens = list(range(0, 1 << 18, 256))
        if self.windows(tokens, 0, b"test") != self.windows(array("i", tokens), 0, b"test"):
            raise RuntimeError("this Python has another layout of numbers")

    def windows(self, tokens: Sequence[int], first: int, key: bytes) -> "array[int]":
        """The rows of the chosen windows from this position on. vLLM has a list or an array, depending on its release."""
        end = len(tokens)
        if first < 0 or end - first < WINDOW:
            return array("Q")
        if key != self._key or not self._table:
            self._table = array("Q", random_bytes(key, 2 * 8 << TABLE_BITS))
            self._key = key
        most_rows = (end - first) // DENSEST
        if len(self._rows) < 2 * most_rows:
            self._rows = array("Q", bytes(ROW_BYTES * most_rows))
        rows = self._rows
        if type(tokens) is list:
            self._scan_list(id(tokens), first, end, self._table.buffer_info()[0], rows.buffer_info()[0])
        else:
            packed = tokens if isinstance(tokens, array) and tokens.typecode == "i" else array("i", tokens)
            self._scan_array(packed.buffer_info()[0], first, end, self._table.buffer_info()[0], rows.buffer_info()[0])
        return rows[2 : 2 * rows[0]]


def marks_of(windows: Sequence["array[int]"], ids: Ids) -> list[bytes]:
    """`Prefill.marks` for each result of `Marker.windows`."""
    hashes, positions = np.frombuffer(b"".join(windows), np.uint64).reshape(-1, 2).T
    rounded = positions & np.uint64((1 << POSITION_BITS) - WINDOW)
    marks = ids.of_windows(hashes) << np.uint64(POSITION_BITS) | rounded
    data = marks.tobytes()
    ends = accumulate([len(rows) // 2 * marks.itemsize for rows in windows], initial=0)
    return [data[begin:end] for begin, end in pairwise(ends)]
