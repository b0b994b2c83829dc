"""Copies small files from one new cluster to another, with a mirror and with rsync. Appends the seconds to files in RESULTS.

Usage: unshare --net mirror.py DRIVER DFSCTL DIRECTORY FILES RESULTS
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import slow_link

ROUND_TRIP_SECONDS = 0.05
FILE_BYTES = 4096
FILES_PER_DIRECTORY = 500
# An update changes one in this many files.
UPDATE_STEP = 1000

# Only the connections of this user to the target take the slow link, and they come from this address.
SENDER_UID = 65534
SENDER_ADDRESS = "127.0.0.2"
AS_SENDER = ["setpriv", f"--reuid={SENDER_UID}", "--inh-caps=+dac_override", "--ambient-caps=+dac_override"]


def run(*command):
    return subprocess.check_output([str(part) for part in command], text=True)


class Site:
    """A cluster with a mount."""

    def __init__(self, driver, program, directory):
        self._driver = driver
        self._program = program
        self._directory = directory / "dfs-default"
        self._cluster = self._directory / "cluster"
        self.mount = self._directory / "mnt"

    @contextlib.contextmanager
    def running(self):
        try:
            run(self._driver, "start", self._directory)
            yield
        finally:
            run(self._driver, "stop", self._directory)

    def dfsctl(self, *arguments, prefix=()):
        """Returns the JSON output of a command."""
        command = [*prefix, self._program, "--json", *arguments]
        return json.loads(run("sh", "-c", '. "$0" && exec "$@"', self._cluster / "env", *command))

    def stop_worker(self):
        self.dfsctl("dev", "stop", "worker", "--dir", self._cluster)

    def ports(self):
        processes = self.dfsctl("dev", "status", "--dir", self._cluster)["processes"]
        return [process["address"].split(":")[1] for process in processes if ":" in process["address"]]


def measure(source, target, round_trip, file_count, results):
    def timed(name, action):
        os.sync()
        begun = time.monotonic()
        action()
        seconds = time.monotonic() - begun
        print(f"    {name}: {seconds:.2f} s", flush=True)
        with open(results / name, "a", encoding="ascii") as file:
            print(f"{seconds:.3f}", file=file)

    def mirror_to(path):
        source.dfsctl("mirror", "create", "/data", "--to", target.dfsctl("mirror", "token", path)["token"])

    def sync():
        source.dfsctl("mirror", "sync", "/data", prefix=AS_SENDER)

    def rsync():
        run("rsync", "-a", f"{source.mount}/data/", target.mount / "rsync")

    def check(copy):
        for name in updated:
            if (target.mount / copy / name).read_bytes() != (source.mount / "data" / name).read_bytes():
                sys.exit(f"error: /{copy}/{name} differs from its source")

    names = [Path(str(number // FILES_PER_DIRECTORY), str(number)) for number in range(file_count)]
    updated = names[::-UPDATE_STEP]
    with tempfile.TemporaryDirectory(dir="/dev/shm") as local:
        for name in names:
            (local / name.parent).mkdir(exist_ok=True)
            (local / name).write_bytes(os.urandom(FILE_BYTES))
        source.dfsctl("upload", "-r", "--file", local, "--name", "/data")

    # This comes first, so that it does not profit from the caches of the source.
    mirror_to("/far")
    round_trip.value = ROUND_TRIP_SECONDS
    timed("mirror-far", sync)
    round_trip.value = 0.0
    check("far")

    mirror_to("/near")
    timed("mirror-first", sync)
    timed("rsync-first", rsync)
    for name in updated:
        with open(source.mount / "data" / name, "ab") as file:
            file.write(os.urandom(FILE_BYTES))
    timed("mirror-update", sync)
    timed("rsync-update", rsync)
    check("near")
    check("rsync")


def main():
    if len(sys.argv) != 6:
        sys.exit(__doc__)
    driver, program, directory, file_count, results = sys.argv[1:]
    round_trip = slow_link.start(SENDER_ADDRESS)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("error: terminated"))
    source, target = (Site(driver, program, Path(directory, name)) for name in ("source", "target"))
    with source.running(), target.running():
        # It would run the transfers before the benchmark does.
        source.stop_worker()
        slow_link.divert("to", SENDER_ADDRESS)
        for port in target.ports():
            slow_link.divert("uidrange", f"{SENDER_UID}-{SENDER_UID}", "dport", port)
        measure(source, target, round_trip, int(file_count), Path(results))


if __name__ == "__main__":
    main()
