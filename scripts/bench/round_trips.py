"""Counts the network round trips that programs wait for on dfs, and writes them as JSON.

Usage: unshare --net round_trips.py DRIVER DIRECTORY OUTPUT [MOUNT_OPTION]

Each workload runs twice, the second time with a delay on every link. The extra time, divided by that delay, is the number of
round trips. Unlike a rate, it hardly depends on the machine.
"""

import json
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import slow_link

ROUND_TRIP_SECONDS = 0.02
FILES = 80
CONTENT = os.urandom(4096)


def run(*command):
    subprocess.run([str(part) for part in command], check=True, stdout=subprocess.DEVNULL, timeout=300)


def make_repository(top):
    for number in range(FILES):
        path = top / "tree" / str(number % 4) / str(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(CONTENT)
    git = ["git", "-C", top, "-c", "user.name=dfs", "-c", "user.email=dfs@example.com"]
    run(*git, "init", "--quiet", "--initial-branch", "main")
    run(*git, "add", "tree")
    run(*git, "commit", "--quiet", "--message", "tree")


def measure(top, repository, remount):
    """Returns the seconds per operation of each workload in the new directory `top`."""
    seconds = {}

    def each(workload, operation, items):
        begun = time.monotonic()
        for item in items:
            operation(item)
        seconds[workload] = (time.monotonic() - begun) / len(items)

    def per_file(workload, *command):
        begun = time.monotonic()
        run(*command)
        run("sync", top)
        seconds[workload] = (time.monotonic() - begun) / FILES

    (top / "flat").mkdir(parents=True)
    run("cp", "-r", repository / "tree", top / "data")
    remount()
    # Connects to the servers.
    (top / "first").write_bytes(CONTENT)

    paths = [top / "flat" / str(number) for number in range(FILES)]
    each("create a 4 KiB file", lambda path: path.write_bytes(CONTENT), paths)
    each("mkdir", lambda path: path.with_suffix(".dir").mkdir(), paths)
    each("rename", lambda path: path.rename(path.with_suffix(".new")), paths)
    each("unlink", lambda path: path.with_suffix(".new").unlink(), paths)
    with open(top / "log", "ab", buffering=0) as log:
        each("append and sync", lambda _: (log.write(CONTENT[:200]), os.fdatasync(log)), range(FILES // 4))
    files = sorted(path for path in (top / "data").glob("*/*"))
    random.Random(0).shuffle(files)
    each("read listed files in random order", Path.read_bytes, files)
    each("read them again", Path.read_bytes, files)
    each("stat a missing name", lambda path: path.with_suffix(".missing").exists(), files)
    per_file("cp -a and sync, per file", "cp", "-a", repository / "tree", top / "copy")
    per_file("git clone and sync, per file", "git", "clone", "--quiet", f"file://{repository}", top / "clone")
    per_file("rm -r and sync, per file", "rm", "-r", top / "copy")
    return seconds


def main():
    if len(sys.argv) not in (4, 5):
        sys.exit(__doc__)
    driver, directory, output = map(Path, sys.argv[1:4])
    options = ",".join(["short_circuit=off", *sys.argv[4:]])
    round_trip = slow_link.start("127.0.0.1")
    slow_link.divert()
    with tempfile.TemporaryDirectory() as repository:
        make_repository(Path(repository))
        try:
            run(driver, "start", directory)
            runs = []
            for round_trip.value in (0.0, ROUND_TRIP_SECONDS):
                top = directory / "mnt" / str(len(runs))
                runs.append(measure(top, Path(repository), lambda: run(driver, "remount", directory, options)))
        finally:
            round_trip.value = 0.0
            run(driver, "stop", directory)
    near, far = runs
    output.write_text(json.dumps({name: max(0, far[name] - near[name]) / ROUND_TRIP_SECONDS for name in near}))


if __name__ == "__main__":
    main()
