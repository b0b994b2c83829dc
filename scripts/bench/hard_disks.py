#!/usr/bin/env python3
"""The workloads on simulated hard disks. Run by scripts/bench.sh, with the environment of the cluster.

    hard_disks.py clients|background SLOWDOWN FILE_MIB DIR DFSCTL DRIVER

`clients` expects three storage nodes, and `background` five. Prints one line for each workload, with tabs between its
name, its rate in MB/s on disks without the slowdown, and the rate that the disks allow or that it is compared with.
"""

import json
import os
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from hard_disk import BYTES_PER_SECOND, SEEK_SECONDS

BLOCK = os.urandom(1 << 20)
DISK_MB_S = BYTES_PER_SECOND / 1e6
SMALL_BYTES = 110_000
THREADS = 8

mode, slowdown, file_mib, directory, dfsctl_program, driver = sys.argv[1:]
file_bytes = int(file_mib) << 20


def dfsctl(*arguments):
    return subprocess.run([dfsctl_program, *arguments], check=True, stdout=subprocess.PIPE).stdout


def drop_caches():
    subprocess.run([driver, "remount", directory], check=True)
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("3")


def paths(prefix, count):
    return [Path(directory, "mnt", f"{prefix}-{number}") for number in range(count)]


def mb_s(total_bytes, started):
    return total_bytes / 1e6 / (time.monotonic() - started) * float(slowdown)


def run_threads(function, files):
    """Returns the rate at which `function`, which returns a number of bytes, processes the files."""
    started = time.monotonic()
    with ThreadPoolExecutor(THREADS) as pool:
        return mb_s(sum(pool.map(function, files)), started)


def write(files, size):
    def write_file(path):
        with path.open("xb", buffering=0) as file:
            while file.tell() < size:
                file.write(BLOCK[: size - file.tell()])
            os.fsync(file.fileno())
        return size

    rate = run_threads(write_file, files)
    dfsctl("wait", "replicated")
    return rate


def read(files):
    def read_file(path):
        with path.open("rb", buffering=0) as file:
            return sum(len(block) for block in iter(lambda: file.read(len(BLOCK)), b""))

    return run_threads(read_file, files)


def report(name, rate, reference):
    print(f"{name}\t{rate:.0f}\t{reference:.0f}", flush=True)


def measure_clients():
    one, large, small = paths("one", 1), paths("large", THREADS), paths("small", 400)
    report("Write one file", write(one, 4 * file_bytes), DISK_MB_S)
    report("Write eight files", write(large, file_bytes), DISK_MB_S)
    write(small, SMALL_BYTES)
    random.Random(1).shuffle(small)
    small_mb_s = SMALL_BYTES / 1e6 / (SEEK_SECONDS + SMALL_BYTES / BYTES_PER_SECOND)
    for name, files, limit in [
        ("Read one file", one, DISK_MB_S),
        ("Read eight files", large, DISK_MB_S),
        ("Read files of 110 kB in random order", small, small_mb_s),
    ]:
        drop_caches()
        report(name, read(files), 3 * limit)


def missing_bytes():
    return json.loads(dfsctl("repair", "status", "--json"))["missing_bytes"]


def measure_background():
    files = paths("large", 3 * THREADS)
    write(files, file_bytes)
    # Repair is held back until the measurement begins.
    dfsctl("repair", "limits", "--rate", "1")
    dfsctl("dev", "kill", "storage-1", "--dir", f"{directory}/cluster")
    while (lost_bytes := missing_bytes()) == 0:
        time.sleep(0.2)
    drop_caches()
    started = time.monotonic()
    dfsctl("repair", "limits", "--rate", "0")
    while missing_bytes() > 0:
        time.sleep(0.2)
    report("Repair without clients, read and written", mb_s(2 * lost_bytes, started), 4 * DISK_MB_S)

    drop_caches()
    alone = read(files)
    report("Read from four disks", alone, 4 * DISK_MB_S)

    drop_caches()
    for node in range(2, 6):
        dfsctl("scrub", "start", f"storage-{node}")
    report("The same during a scrub", read(files), alone)
    for node in range(2, 6):
        dfsctl("scrub", "pause", f"storage-{node}")

    drop_caches()
    dfsctl("policy", "set", "--cluster", "--replicas", "4")
    report("The same during a repair", read(files), alone)
    if missing_bytes() == 0:
        sys.exit("the repair has ended before the readers")


{"clients": measure_clients, "background": measure_background}[mode]()
