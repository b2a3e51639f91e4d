"""Inspects the kernel's page cache."""

import ctypes
import mmap

LIBC = ctypes.CDLL(None)


def missing_pages(mapping: mmap.mmap) -> int:
    """How many pages a read would request from the mount."""
    vector = ctypes.create_string_buffer(len(mapping) // mmap.PAGESIZE)
    address = ctypes.byref(ctypes.c_char.from_buffer(mapping))
    assert LIBC.mincore(address, ctypes.c_size_t(len(mapping)), vector) == 0
    return sum(1 for byte in vector.raw if not byte & 1)
