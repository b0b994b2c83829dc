"""The workloads of scripts/bench.sh.

`prepare` generates the input files, which are the same for all systems. `run` measures one mounted system and writes
its results as JSON for report.py. Every result is a rate, so higher is better.
"""

import argparse
import io
import json
import os
import random
import subprocess
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

import duckdb

KIB = 1 << 10
MIB = 1 << 20
COMMAND_TIMEOUT = 120
FILES_PER_DIRECTORY = 20
# The last line of every file in the tree.
MARKER = "end-of-file"
SCANS = {
    "all columns": "SELECT max(COLUMNS(*)) FROM read_parquet(?)",
    "two columns": "SELECT sum(quantity), max(price) FROM read_parquet(?)",
}


@dataclass(frozen=True)
class Scale:
    name: str
    # Time limit of the workloads that repeat one operation.
    seconds: float
    large_file_mib: int
    overwritten_mib: int
    small_files: int
    tree_files: int
    parquet_rows: int


SCALES = {
    "full": Scale("full", 2, 512, 32, 1000, 600, 3_000_000),
    "smoke": Scale("smoke", 0.1, 16, 1, 32, 20, 50_000),
}


def command(*arguments):
    """Runs a program and returns its standard output."""
    return subprocess.run(arguments, check=True, stdout=subprocess.PIPE, text=True, timeout=COMMAND_TIMEOUT).stdout


def expect(subject, actual, expected):
    if actual != expected:
        raise SystemExit(f"error: {subject}: expected {expected}, got {actual}")


def timed(function, *arguments):
    """Returns the result of a call and its duration in seconds."""
    start = time.perf_counter()
    result = function(*arguments)
    return result, time.perf_counter() - start


def apply_until(deadline, operation, items):
    """Applies `operation` to at least one item, and to more until the deadline. Returns their number."""
    count = 0
    for item in items:
        operation(item)
        count += 1
        if time.perf_counter() >= deadline:
            break
    return count


def repeat(operation, items, seconds, threads=1):
    """Applies `operation` to the items for at most `seconds`. Returns the number of operations and their rate.

    Each thread gets a contiguous part of `items`.
    """
    parts = [items[len(items) * i // threads : len(items) * (i + 1) // threads] for i in range(threads)]
    start = time.perf_counter()
    with ThreadPoolExecutor(threads) as pool:
        count = sum(pool.map(lambda part: apply_until(start + seconds, operation, part), parts))
    return count, count / (time.perf_counter() - start)


def write_file(path, blocks):
    """Writes and syncs a file."""
    with open(path, "wb") as file:
        file.writelines(blocks)
        file.flush()
        os.fsync(file.fileno())


def prepare(scale, inputs):
    inputs.mkdir()
    rng = random.Random(1)
    with tarfile.open(inputs / "tree.tar", "w") as archive:
        for index in range(scale.tree_files):
            # 256 bytes to 64 KiB, with the same number of files in each power of two.
            size = int(2 ** rng.uniform(8, 16))
            content = f"{rng.randbytes(size // 2).hex()}\n{MARKER}\n".encode()
            member = tarfile.TarInfo(f"tree/{index // FILES_PER_DIRECTORY:03}/{index:05}.c")
            member.size = len(content)
            member.mtime = int(time.time())
            archive.addfile(member, io.BytesIO(content))
    duckdb.connect().execute(f"""
        COPY (SELECT i AS id, hash(i, 1) AS customer, hash(i, 2) % 50 AS quantity, md5(i::VARCHAR) AS reference,
                     hash(i, 3) % 10000000 / 100 AS price, hash(i, 4) AS product
              FROM range({scale.parquet_rows}) AS t(i))
        TO '{inputs}/table.parquet'""")


class Benchmark:
    """The measurements of one system, whose `driver` script has mounted it at `directory`/mnt."""

    def __init__(self, scale, inputs, driver, directory):
        self.scale = scale
        self.inputs = inputs
        self.driver = driver
        self.directory = directory
        self.root = directory / "mnt" / "bench"
        self.rows = []
        self.root.mkdir()
        self.warm_up_file = directory / "mnt" / "warm-up"
        write_file(self.warm_up_file, [os.urandom(scale.large_file_mib * MIB // 32)])

    def record(self, workload, unit, rate):
        print(f"    {workload:<40}{rate:>12,.1f} {unit}", flush=True)
        self.rows.append({"workload": workload, "unit": unit, "rate": rate})

    def make_cold(self):
        """Empties the caches of the client, and the page cache of the client and the servers."""
        subprocess.run([self.driver, "remount", self.directory], check=True, timeout=COMMAND_TIMEOUT)
        os.sync()
        Path("/proc/sys/vm/drop_caches").write_text("3")
        # Neither loading programs from disk nor connecting to the servers is part of a measurement.
        for tool in ("ls", "grep", "tar", "rm"):
            command(tool, "--version")
        self.warm_up_file.read_bytes()
        self.root.stat()

    def fio_read(self, path, pattern, block_size, readers):
        """Returns fio's statistics of a cold read. Readers have separate parts, and read no block twice."""
        self.make_cold()
        part = self.scale.large_file_mib * MIB // readers
        output = command(
            "fio", "--name=read", f"--filename={path}", "--readonly", f"--rw={pattern}", f"--bs={block_size}",
            "--ioengine=psync", "--thread", f"--numjobs={readers}", f"--size={part}", f"--offset_increment={part}",
            f"--runtime={int(self.scale.seconds * 1000)}ms", "--invalidate=0", "--group_reporting",
            "--output-format=json",
        )
        return json.loads(output[output.index("{") :])["jobs"][0]["read"]

    def large_file(self):
        path = self.root / "large"
        blocks = [os.urandom(MIB) for _ in range(16)] * (self.scale.large_file_mib // 16)
        _, seconds = timed(write_file, path, blocks)
        self.record("sequential write", "MB/s", len(blocks) * MIB / 1e6 / seconds)
        for readers in (1, 4):
            stats = self.fio_read(path, "read", MIB, readers)
            self.record(f"sequential read ×{readers}", "MB/s", stats["bw_bytes"] / 1e6)
        for kib in (4, 128):
            for readers in (1, 8):
                stats = self.fio_read(path, "randread", kib * KIB, readers)
                self.record(f"random read {kib} KiB ×{readers}", "reads/s", stats["iops"])

    def parquet(self):
        source = self.inputs / "table.parquet"
        path = self.root / "table.parquet"
        write_file(path, [source.read_bytes()])
        for name, query in SCANS.items():
            # This also maps DuckDB's code, which then stays in memory.
            expected = duckdb.connect().execute(query, [str(source)]).fetchall()
            self.make_cold()
            with duckdb.connect() as connection:
                result, seconds = timed(lambda query=query: connection.execute(query, [str(path)]).fetchall())
            expect(query, result, expected)
            self.record(f"Parquet scan, {name}", "Mrows/s", self.scale.parquet_rows / 1e6 / seconds)

    def small_files(self):
        directory = self.root / "small"
        directory.mkdir()
        # No file system can predict these names, or the order in which they are used.
        rng = random.Random(3)
        paths = [directory / rng.randbytes(8).hex() for _ in range(self.scale.small_files)]
        content = os.urandom(4 * KIB)
        limit = self.scale.seconds

        def create(path):
            path.write_bytes(content)

        def read(path):
            expect(f"{path} is intact", path.read_bytes() == content, True)

        created, rate = repeat(create, paths[: len(paths) // 2], limit)
        self.record("create 4 KiB files ×1", "files/s", rate)
        # No time limit, because the following workloads need the same files on every system.
        _, rate = repeat(create, paths[created:], float("inf"), threads=8)
        self.record("create 4 KiB files ×8", "files/s", rate)
        for threads in (1, 8):
            self.make_cold()
            self.record(f"read 4 KiB files ×{threads}", "files/s", repeat(read, paths, limit, threads)[1])
        self.make_cold()
        self.record("stat", "files/s", repeat(os.stat, paths, limit)[1])
        self.make_cold()
        listing, seconds = timed(command, "ls", "-l", directory)
        expect("lines of ls -l", len(listing.splitlines()), len(paths) + 1)
        self.record("ls -l", "files/s", len(paths) / seconds)
        self.record("rename", "files/s", repeat(lambda path: path.rename(f"{path}.new"), paths, limit)[1])
        empty = [path.with_suffix(".empty") for path in paths]
        self.record("create empty files", "files/s", repeat(lambda path: path.write_bytes(b""), empty, limit)[1])

    def grep(self):
        matches = command("grep", "-r", MARKER, self.root / "tree")
        expect("matches of grep", len(matches.splitlines()), self.scale.tree_files)

    def warm_grep_rate(self):
        _, rate = repeat(lambda _: self.grep(), range(1000), self.scale.seconds)
        return rate * self.scale.tree_files

    def tree(self):
        files = self.scale.tree_files
        _, seconds = timed(command, "tar", "-C", self.root, "-xf", self.inputs / "tree.tar")
        self.record("tar x", "files/s", files / seconds)
        self.make_cold()
        self.record("grep -r, cold", "files/s", files / timed(self.grep)[1])
        self.record("grep -r, warm", "files/s", self.warm_grep_rate())
        self.make_cold()
        self.record("rm -r", "files/s", files / timed(command, "rm", "-r", self.root / "tree")[1])

    def overwrites(self):
        path = self.root / "image"
        write_file(path, [os.urandom(self.scale.overwritten_mib * MIB)])
        page = os.urandom(4 * KIB)
        offsets = list(range(0, self.scale.overwritten_mib * MIB, len(page)))
        random.Random(2).shuffle(offsets)
        with open(path, "r+b", buffering=0) as file:

            def overwrite(offset):
                expect("bytes written", os.pwrite(file.fileno(), page, offset), len(page))
                os.fdatasync(file.fileno())

            self.record("overwrite 4 KiB and sync", "writes/s", repeat(overwrite, offsets, self.scale.seconds)[1])


def run(scale, arguments):
    benchmark = Benchmark(scale, arguments.inputs, arguments.driver, arguments.dir)
    benchmark.large_file()
    benchmark.parquet()
    benchmark.small_files()
    # Deletes and overwrites come last, because they cause background work: garbage collection and compaction.
    benchmark.tree()
    benchmark.overwrites()
    result = {
        "version": command(arguments.driver, "version").strip(),
        "scale": asdict(scale),
        "parquet_bytes": (arguments.inputs / "table.parquet").stat().st_size,
        "duckdb": duckdb.__version__,
        "rows": benchmark.rows,
    }
    arguments.output.write_text(json.dumps(result, indent=1))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    verbs = parser.add_subparsers(dest="verb", required=True)
    prepare_parser = verbs.add_parser("prepare")
    run_parser = verbs.add_parser("run")
    for verb in (prepare_parser, run_parser):
        verb.add_argument("--scale", choices=SCALES, required=True)
        verb.add_argument("--inputs", type=Path, required=True)
    run_parser.add_argument("--system", required=True)
    for option in ("--driver", "--dir", "--output"):
        run_parser.add_argument(option, type=Path, required=True)
    arguments = parser.parse_args()
    if arguments.verb == "prepare":
        prepare(SCALES[arguments.scale], arguments.inputs)
    else:
        run(SCALES[arguments.scale], arguments)


if __name__ == "__main__":
    main()
