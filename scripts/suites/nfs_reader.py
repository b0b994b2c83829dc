"""Opens a file with libnfs, prints a line, waits for a line of input, and then copies the file through the same handle.

usage: nfs_reader.py URL OUTPUT
"""

import ctypes
import ctypes.util
import os
import sys

BLOCK = 1 << 16


class NfsUrl(ctypes.Structure):
    _fields_ = [("server", ctypes.c_char_p), ("path", ctypes.c_char_p), ("file", ctypes.c_char_p)]


def main():
    library = ctypes.CDLL(ctypes.util.find_library("nfs"))
    library.nfs_init_context.restype = ctypes.c_void_p
    library.nfs_parse_url_full.restype = ctypes.POINTER(NfsUrl)
    library.nfs_get_error.restype = ctypes.c_char_p
    context = ctypes.c_void_p(library.nfs_init_context())

    def check(result):
        if result < 0:
            sys.exit(f"cannot read {sys.argv[1]}: {library.nfs_get_error(context).decode()}")
        return result

    url = library.nfs_parse_url_full(context, sys.argv[1].encode()).contents
    handle = ctypes.c_void_p()
    check(library.nfs_mount(context, url.server, url.path))
    check(library.nfs_open(context, url.file, os.O_RDONLY, ctypes.byref(handle)))
    print("open", flush=True)
    sys.stdin.readline()

    buffer = ctypes.create_string_buffer(BLOCK)
    with open(sys.argv[2], "wb") as output:
        while length := check(library.nfs_read(context, handle, ctypes.c_uint64(BLOCK), buffer)):
            output.write(buffer.raw[:length])


if __name__ == "__main__":
    main()
