#!/usr/bin/env python3
"""Parallel work on several mounts of one system, in the manner of mdtest and IOR. Run by scripts/bench.sh.

    hosts.py SECONDS METADATA_PROGRAM MOUNT...

Prints one line for each workload, with tabs between its name, the operations per second, and the CPU time of the
metadata server for one operation in microseconds.
"""

import hashlib
import itertools
import multiprocessing
import os
import sys
import time
from pathlib import Path

PROCESSES_PER_MOUNT = 4
TIMEOUT_SECONDS = 180
SMALL_CONTENT = os.urandom(3901)
# IOR's record for shared files, which is aligned to nothing.
RECORD = os.urandom(47008)
BLOCK = os.urandom(1 << 20)


def cpu_nanoseconds(program):
    """Returns the CPU time of each thread of the processes with that name."""
    times = {}
    for name in Path("/proc").glob("[0-9]*/comm"):
        try:
            if name.read_text().strip() == program:
                times.update((path, int(path.read_text().split()[0])) for path in name.parent.glob("task/*/schedstat"))
        except (FileNotFoundError, ProcessLookupError):
            continue  # It has just ended.
    return times


def file_name(rank, index):
    """Returns a name that no file system can predict from the previous ones."""
    return hashlib.sha256(f"{rank}-{index}".encode()).hexdigest()[:16]


def create(path, content=b""):
    with open(path, "xb", buffering=0) as file:
        file.write(content)


def read_small(path):
    if path.read_bytes() != SMALL_CONTENT:
        raise ValueError(f"{path} has the wrong content")


class Benchmark:
    """Process number `rank` works on mount number `rank % len(mounts)`."""

    def __init__(self, seconds, program, mounts):
        self.seconds = seconds
        self.program = program
        self.mounts = mounts
        self.ranks = len(mounts) * PROCESSES_PER_MOUNT

    def path(self, rank, name):
        return self.mounts[rank % len(self.mounts)] / name

    def measure(self, workload, work, ranks):
        """Runs `work(rank)`, which returns its number of operations, in `ranks` processes. Returns those numbers."""
        os.sync()
        context = multiprocessing.get_context("fork")
        start = context.Barrier(ranks + 1)
        counts = context.Array("q", ranks)

        def run(rank):
            start.wait(TIMEOUT_SECONDS)
            counts[rank] = work(rank)

        processes = [context.Process(target=run, args=(rank,), daemon=True) for rank in range(ranks)]
        for process in processes:
            process.start()
        before = cpu_nanoseconds(self.program)
        start.wait(TIMEOUT_SECONDS)
        began = time.perf_counter()
        for process in processes:
            process.join(TIMEOUT_SECONDS)
            if process.exitcode != 0:
                sys.exit(f"a process of the workload '{workload}' has failed or hangs")
        elapsed = time.perf_counter() - began
        used = sum(total - before.get(thread, 0) for thread, total in cpu_nanoseconds(self.program).items())
        print(f"{workload}\t{sum(counts) / elapsed:.0f}\t{used / sum(counts) / 1000:.0f}", flush=True)
        return list(counts)

    def repeat(self, operation, items):
        """Calls `operation` with each item until the time is up, and returns the number of calls."""
        deadline = time.perf_counter() + self.seconds
        count = 0
        for item in items:
            operation(item)
            count += 1
            if time.perf_counter() >= deadline:
                break
        return count

    def for_files(self, workload, operation, pattern, counts=None, shift=0, ranks=None):
        """Applies `operation` to paths: new ones, or the `counts` that each rank has made. With `shift`, a rank uses
        those of a rank on another mount."""

        def work(rank):
            owner = (rank + shift) % self.ranks
            indexes = range(counts[owner]) if counts else itertools.count()
            paths = (self.path(rank, pattern.format(owner, file_name(owner, index))) for index in indexes)
            return self.repeat(operation, paths)

        return self.measure(workload, work, ranks or self.ranks)

    def one_process(self):
        self.path(0, "single").mkdir()
        made = self.for_files("mkdir, one process", os.mkdir, "single/{1}", ranks=1)
        self.for_files("rmdir, one process", os.rmdir, "single/{1}", made, ranks=1)
        made = self.for_files("create, one process", create, "single/{1}.file", ranks=1)
        self.for_files("unlink, one process", os.unlink, "single/{1}.file", made, ranks=1)

        def append(rank):
            with open(self.path(rank, "single/log"), "ab", buffering=0) as file:
                return self.repeat(lambda _: (file.write(RECORD[:200]), os.fsync(file.fileno())), itertools.count())

        self.measure("append 200 bytes and sync, one process", append, 1)

    def own_directories(self):
        for rank in range(self.ranks):
            self.path(rank, f"own{rank}").mkdir()
            self.path(rank, f"small{rank}").mkdir()
        made = self.for_files("create, own directory", create, "own{}/{}")
        self.for_files("stat, from another mount", os.stat, "own{}/{}", made, shift=1)
        made = self.for_files("rename, own directory", lambda path: path.rename(f"{path}.new"), "own{}/{}", made)
        self.for_files("unlink, own directory", os.unlink, "own{}/{}.new", made)
        self.for_files("create 4 KiB, own directory", lambda path: create(path, SMALL_CONTENT), "small{}/{}")

    def shared_directories(self):
        self.path(0, "shared").mkdir()
        self.path(0, "small").mkdir()
        made = self.for_files("create, shared directory", create, "shared/{1}")
        self.for_files("unlink, shared directory", os.unlink, "shared/{1}", made, shift=1)
        made = self.for_files("create 4 KiB, shared directory", lambda path: create(path, SMALL_CONTENT), "small/{1}")
        self.for_files("read 4 KiB, from another mount", read_small, "small/{1}", made, shift=1)

    def large_files(self):
        def write_strided(rank):
            with open(self.path(rank, "strided"), "r+b", buffering=0) as file:
                offsets = range(rank * len(RECORD), 300 * self.ranks * len(RECORD), self.ranks * len(RECORD))
                count = self.repeat(lambda offset: os.pwrite(file.fileno(), RECORD, offset), offsets)
                os.fsync(file.fileno())
            return count

        def write(rank):
            with open(self.path(rank, f"large{rank}"), "xb", buffering=0) as file:
                count = self.repeat(lambda index: file.write(index.to_bytes(8, "little") + BLOCK[8:]), range(512))
                os.fsync(file.fileno())
            return count

        def read(rank):
            with open(self.path(rank + 2, f"large{rank}"), "rb", buffering=0) as file:
                buffer = bytearray(len(BLOCK))
                return sum(1 for _ in iter(lambda: file.readinto(buffer), 0))

        create(self.path(0, "strided"))
        self.measure("write 47 kB records, shared file", write_strided, self.ranks)
        self.measure("write 1 MiB, two processes", write, 2)
        os.sync()
        Path("/proc/sys/vm/drop_caches").write_text("3")
        self.measure("read 1 MiB, two processes", read, 2)


def main():
    seconds, program, *mounts = sys.argv[1:]
    benchmark = Benchmark(float(seconds), program, [Path(mount) for mount in mounts])
    benchmark.one_process()
    benchmark.own_directories()
    benchmark.shared_directories()
    benchmark.large_files()


if __name__ == "__main__":
    main()
