"""Marks recognise a text wherever it stands in a prompt. A block's id cannot, because it depends on all earlier tokens.

A rolling hash covers each window of 32 tokens, and a window with a small hash becomes a mark. So equal texts get equal marks.
The key decides the hash, so a reader cannot tell which windows a guessed text would choose.
Both loops are compiled. With Python and NumPy they would add about 3 % to the time of vLLM's scheduler.
"""

import ctypes
import functools
from array import array
from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from kvledger.compiled import Compiled
from kvledger.scheduler.record.ids import Ids
from kvledger.sizing.format import MARK_EVERY, POSITION_BITS, WINDOW

TABLE_BITS = 10
"""The hash takes one random number for a token's low bits, and one for its high bits."""
DENSEST = 8
"""A text that repeats itself may have a mark in most windows. It gets at most one mark for so many tokens."""

# `worker/memory/copy_loop.py` explains how to read this language. `%item` and `%number` are functions of Python's stable ABI.
_UNPACK = """
define void @unpack(ptr %list, i64 %first, i64 %count, ptr %tokens, ptr %item, ptr %number) {
start:
  br label %each
each:
  %n = phi i64 [0, %start], [%n.next, %each]
  %index = add i64 %first, %n
  %object = call ptr %item(ptr %list, i64 %index)
  %long = call i64 %number(ptr %object)
  %token = trunc i64 %long to i32
  %token.at = getelementptr i32, ptr %tokens, i64 %n
  store i32 %token, ptr %token.at
  %n.next = add i64 %n, 1
  %more = icmp ult i64 %n.next, %count
  br i1 %more, label %each, label %done
done:
  ret void
}
"""
_SCAN = f"""
define void @scan(ptr %tokens, i64 %count, i64 %first, ptr %table, ptr %marks, ptr %found.at, i64 %most) {{
start:
  br label %each
each:
  %n = phi i64 [0, %start], [%n.next, %next]
  %before = phi i64 [0, %start], [%hash, %next]
  %token.at = getelementptr i32, ptr %tokens, i64 %n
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
  %found = load i64, ptr %found.at
  %has_room = icmp ult i64 %found, %most
  %is_whole = icmp uge i64 %n.next, {WINDOW}
  %varies = icmp ne i64 %hash, %before  ; All images have the same run of one token.
  %is_text = and i1 %is_whole, %varies
  %counts = and i1 %is_text, %has_room
  br i1 %counts, label %mark, label %next
mark:
  %hash.at = getelementptr [2 x i64], ptr %marks, i64 %found, i64 0
  store i64 %hash, ptr %hash.at
  %position = add i64 %first, %n
  %position.at = getelementptr [2 x i64], ptr %marks, i64 %found, i64 1
  store i64 %position, ptr %position.at
  %found.next = add i64 %found, 1
  store i64 %found.next, ptr %found.at
  br label %next
next:
  %more = icmp ult i64 %n.next, %count
  br i1 %more, label %each, label %done
done:
  ret void
}}
"""
_ZERO = array("i", [0])


@functools.lru_cache(maxsize=8)
def _table(ids: Ids) -> "array[int]":
    return array("Q", ids.random_bytes(2 * 8 << TABLE_BITS))


class Marker:
    """Making it raises if llvmlite does not work here."""

    def __init__(self) -> None:
        self._unpack = Compiled(_UNPACK, "unpack", 6, keeps_lock=True)
        # A scan takes microseconds, but a thread may wait 5 ms to get the interpreter lock back.
        self._scan = Compiled(_SCAN, "scan", 7, keeps_lock=True)
        functions = ctypes.pythonapi.PyList_GetItem, ctypes.pythonapi.PyLong_AsLong
        self._functions = [ctypes.cast(function, ctypes.c_void_p).value or 0 for function in functions]

    def copy(self, tokens: Sequence[int], first: int) -> "array[int]":
        """The tokens from this position on. vLLM keeps them in a list or in an array, depending on its release."""
        if isinstance(tokens, array) and tokens.typecode == "i":
            return array.__getitem__(tokens, slice(first, None))  # vLLM's subclass would make a list
        if not isinstance(tokens, list) or first >= len(tokens):
            return array("i", tokens[first:])
        copied = _ZERO * (len(tokens) - first)
        address, count = copied.buffer_info()
        self._unpack(id(tokens), first, count, address, *self._functions)
        return copied

    def marks(self, texts: Sequence[tuple[int, "array[int]"]], ids: Ids) -> list[bytes]:
        """`Prefill.marks` of each text. A text is a position, and a result of `copy`."""
        table = _table(ids)
        rows = np.empty((sum(len(tokens) for _, tokens in texts) // DENSEST, 2), np.uint64)
        found = array("q", [0])
        addresses = table.buffer_info()[0], rows.ctypes.data, found.buffer_info()[0]
        ends = [0]
        for first, tokens in texts:
            address, count = tokens.buffer_info()
            if count:
                self._scan(address, count, first, *addresses, found[0] + count // DENSEST)
            ends.append(found[0])
        hashes, positions = rows[: found[0]].T
        rounded = positions & np.uint64((1 << POSITION_BITS) - WINDOW)
        marks = ids.of_windows(hashes) << np.uint64(POSITION_BITS) | rounded
        return [marks[begin:end].tobytes() for begin, end in pairwise(ends)]
