"""Finds the pointer through which a loaded library calls a function of another library.

The dynamic linker keeps one such pointer for each imported function, in the library's global offset table. A new value in that
pointer redirects the calls of this one library. Other libraries of the process are not affected.
"""

import ctypes
import mmap
import struct
from pathlib import Path
from typing import NamedTuple

_ELF_64_LITTLE_ENDIAN = b"\x7fELF\x02\x01"
_HEADER = struct.Struct("<40xQ12xHH")
_SECTION = struct.Struct("<I20xQQI20x")
_RELOCATION = struct.Struct("<Q4xI8x")
_SYMBOL = struct.Struct("<I20x")
_RTLD_DI_LINKMAP = 2


class _Section(NamedTuple):
    name: int
    offset: int
    size: int
    link: int


def address_of(library: ctypes.CDLL, function: str) -> int:
    """Where the function lies, in the library or in one of its dependencies. Raises AttributeError."""
    return ctypes.cast(library[function], ctypes.c_void_p).value or 0


def call_pointer(library: ctypes.CDLL, path: str, function: str) -> ctypes.c_void_p:
    """The pointer itself, so that an assignment to its `value` redirects the calls. `path` is the library's file.

    Raises:
        LookupError: there is no such pointer, or it cannot be written.
    """
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as image:
        address = _load_address(library) + _offset_of_pointer(image, function)
    if not _is_writable(address):
        raise LookupError(f"the pointer to {function} is read-only")
    return ctypes.c_void_p.from_address(address)


def _offset_of_pointer(image: mmap.mmap, function: str) -> int:
    if image[: len(_ELF_64_LITTLE_ENDIAN)] != _ELF_64_LITTLE_ENDIAN:
        raise LookupError("the library has an unknown format")
    table, count, names_index = _HEADER.unpack_from(image)
    sections = [_Section(*_SECTION.unpack_from(image, table + index * _SECTION.size)) for index in range(count)]

    def has_name(strings: _Section, offset: int, name: str) -> bool:
        start = strings.offset + offset
        return image[start : start + len(name) + 1] == name.encode() + b"\0"

    for section in sections:
        if not has_name(sections[names_index], section.name, ".rela.plt"):
            continue
        symbols = sections[section.link]
        for offset, symbol in _RELOCATION.iter_unpack(image[section.offset : section.offset + section.size]):
            (name,) = _SYMBOL.unpack_from(image, symbols.offset + symbol * _SYMBOL.size)
            if has_name(sections[symbols.link], name, function):
                return int(offset)
    raise LookupError(f"the library has no pointer to {function}")


def _load_address(library: ctypes.CDLL) -> int:
    link_map = ctypes.POINTER(ctypes.c_size_t)()  # its first field is the address
    handle = ctypes.c_void_p(library._handle)  # noqa: SLF001 - ctypes documents this attribute
    if ctypes.CDLL(None).dlinfo(handle, _RTLD_DI_LINKMAP, ctypes.byref(link_map)):
        raise LookupError("the dynamic linker does not know the library")
    return int(link_map[0])


def _is_writable(address: int) -> bool:
    for line in Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace").splitlines():
        addresses, access, *_ = line.split()
        first, end = (int(number, 16) for number in addresses.split("-"))
        if first <= address < end:
            return access.startswith("rw")
    return False
