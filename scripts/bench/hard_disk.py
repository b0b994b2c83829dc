#!/usr/bin/env python3
"""A disk image in memory that has the timing of a hard disk. Run by scripts/bench.sh.

    hard_disk.py FILE SLOWDOWN

Mounts the image on the regular file FILE with FUSE, and serves it until it is unmounted. The disk has one head and no
cache. All its times are multiplied by SLOWDOWN, so that a few cores can keep several such disks busy.
"""

import ctypes
import enum
import errno
import os
import stat
import struct
import sys
import time

IMAGE_BYTES = 16 << 30
BYTES_PER_SECOND = 200e6
SEEK_SECONDS = 0.008
FLUSH_SECONDS = 0.004
# The head passes over a shorter gap instead of seeking.
GAP_BYTES_MAX = 1 << 20
# A response is sent this early, to make up for the time that it takes to reach the caller.
LEAD_SECONDS = 0.002
REQUEST_BYTES_MAX = 1 << 20

# The structures of <linux/fuse.h>, version 7.31.
IN_HEADER = struct.Struct("IIQ24x")
OUT_HEADER = struct.Struct("IiQ")
READ_OR_WRITE_IN = struct.Struct("8xQI20x")
WRITE_OUT = struct.Struct("I4x")
OPEN_OUT = struct.Struct("8xI4x")
INIT_OUT = struct.Struct("II4xI4xI4xH34x")
ATTR_OUT = struct.Struct("Q8xQQ44xII20x")
FUSE_BIG_WRITES = 1 << 5
FUSE_MAX_PAGES = 1 << 22
FOPEN_DIRECT_IO = 1


class Opcode(enum.IntEnum):
    GETATTR = 3
    OPEN = 14
    READ = 15
    WRITE = 16
    RELEASE = 18
    FSYNC = 20
    FLUSH = 25
    INIT = 26
    INTERRUPT = 36


class HardDisk:
    def __init__(self, slowdown):
        self.slowdown = slowdown
        self.image = os.memfd_create("image")
        os.ftruncate(self.image, IMAGE_BYTES)
        self.position = 0
        self.idle_at = 0.0

    def work(self, seconds):
        now = time.monotonic()
        self.idle_at = max(self.idle_at, now) + seconds * self.slowdown
        time.sleep(max(0.0, self.idle_at - now - LEAD_SECONDS))

    def transfer(self, offset, length):
        gap = offset - self.position
        positioning = gap / BYTES_PER_SECOND if 0 <= gap < GAP_BYTES_MAX else SEEK_SECONDS
        self.position = offset + length
        self.work(positioning + length / BYTES_PER_SECOND)

    def handle(self, opcode, body):
        """Returns the body of the response, or None if the operation is not supported."""
        if opcode in (Opcode.READ, Opcode.WRITE):
            offset, length = READ_OR_WRITE_IN.unpack_from(body)
            self.transfer(offset, length)
            if opcode == Opcode.READ:
                return os.pread(self.image, length, offset)
            return WRITE_OUT.pack(os.pwrite(self.image, body[READ_OR_WRITE_IN.size :], offset))
        if opcode == Opcode.FSYNC:
            self.work(FLUSH_SECONDS)
            return b""
        return CONSTANT_RESPONSES.get(opcode)


CONSTANT_RESPONSES = {
    Opcode.INIT: INIT_OUT.pack(7, 31, FUSE_BIG_WRITES | FUSE_MAX_PAGES, REQUEST_BYTES_MAX, REQUEST_BYTES_MAX // 4096),
    Opcode.GETATTR: ATTR_OUT.pack(3600, 1, IMAGE_BYTES, stat.S_IFREG | 0o600, 1),
    Opcode.OPEN: OPEN_OUT.pack(FOPEN_DIRECT_IO),
    Opcode.FLUSH: b"",
    Opcode.RELEASE: b"",
}


def serve(path, disk):
    device = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode={stat.S_IFREG:o},user_id=0,group_id=0"
    if ctypes.CDLL(None, use_errno=True).mount(b"dfs-bench", os.fsencode(path), b"fuse", 0, options.encode()) != 0:
        sys.exit(f"cannot mount {path}: {os.strerror(ctypes.get_errno())}")
    request = memoryview(bytearray(2 * REQUEST_BYTES_MAX))
    while True:
        try:
            os.readv(device, [request])
        except OSError as error:
            if error.errno == errno.ENODEV:
                return
            raise
        length, opcode, unique = IN_HEADER.unpack_from(request)
        if opcode != Opcode.INTERRUPT:
            body = disk.handle(opcode, request[IN_HEADER.size : length])
            status = -errno.ENOSYS if body is None else 0
            body = body or b""
            os.writev(device, [OUT_HEADER.pack(OUT_HEADER.size + len(body), status, unique), body])


if __name__ == "__main__":
    serve(sys.argv[1], HardDisk(float(sys.argv[2])))
