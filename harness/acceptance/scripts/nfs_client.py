"""An NFSv4 client without caches, from libnfs 4 or 5. The kernel of a test machine may have no client."""

import ctypes
import ctypes.util
import os
from ctypes import byref, c_char_p, c_uint64, c_void_p

TRY_LOCK, UNLOCK = 1, 2
READ_BYTES = 1 << 16


class Client:
    def __init__(self, server: str, export: str, uid: int) -> None:
        self.library = library = ctypes.CDLL(ctypes.util.find_library("nfs"))
        library.nfs_init_context.restype = c_void_p
        library.nfs_get_error.restype = c_char_p
        library.nfs_readdir.restype = ctypes.POINTER(c_char_p)
        self.context = c_void_p(library.nfs_init_context())
        library.nfs_set_uid(self.context, uid)
        library.nfs_set_gid(self.context, uid)
        library.nfs_set_dircache(self.context, 0)
        library.nfs4_set_client_name(self.context, os.urandom(8).hex().encode())
        self.call("set_version", 4)
        self.call("mount", server, export)

    def call(self, name: str, *arguments: object) -> int:
        encoded = [it.encode() if isinstance(it, str) else it for it in arguments]
        result: int = getattr(self.library, f"nfs_{name}")(self.context, *encoded)
        if result < 0:
            raise OSError(-result, self.library.nfs_get_error(self.context))
        return result

    def open(self, path: str, flags: int = os.O_RDWR) -> c_void_p:
        handle = c_void_p()
        self.call("open2", path, flags, 0o644, byref(handle))
        return handle

    def read(self, handle: c_void_p) -> bytes:
        """Ends at a short read: a file that keeps growing may never give an empty one."""
        data, buffer = b"", ctypes.create_string_buffer(READ_BYTES)
        size = c_uint64(READ_BYTES)
        while count := self.call("pread", handle, c_uint64(len(data)), size, buffer):
            data += buffer.raw[:count]
            if count < READ_BYTES:
                break
        return data

    def get(self, path: str) -> bytes:
        handle = self.open(path, os.O_RDONLY)
        data = self.read(handle)
        self.call("close", handle)
        return data

    def put(self, path: str, data: bytes) -> None:
        handle = self.open(path, os.O_WRONLY | os.O_CREAT)
        # Version 4 of the library fails on larger requests.
        for at in range(0, len(data), 2048):
            part = data[at : at + 2048]
            self.call("pwrite", handle, c_uint64(at), c_uint64(len(part)), part)
        self.call("fsync", handle)
        self.call("close", handle)

    def lock(self, handle: c_void_p, operation: int) -> None:
        self.call("lockf", handle, operation, c_uint64(1))

    def size(self, handle: c_void_p) -> int:
        fields = (c_uint64 * 32)()
        self.call("fstat64", handle, fields)
        return int(fields[7])

    def names(self) -> set[str]:
        directory, names = c_void_p(), set()
        self.call("opendir", "/", byref(directory))
        while entry := self.library.nfs_readdir(self.context, directory):
            names.add(entry[1].decode())
        self.library.nfs_closedir(self.context, directory)
        return names
