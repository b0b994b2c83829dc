#!/usr/bin/env python3
"""Counts the instructions that each role executes for one operation. Run by scripts/bench.sh.

    instructions.py WORK_DIR PROGRAM_DIR PROFILE_DIR OPERATIONS

Runs three metadata nodes, three storage nodes and a mount under callgrind, with encryption and without short-circuit
reads, and prints a table in Markdown. PROFILE_DIR receives a profile of each process and workload, for
`callgrind_annotate`. The script needs a network namespace of its own, because it uses the default ports, and a PID
namespace, because the mount periodically inspects all processes.

Unlike a time, a count does not depend on what else the machine does, provided that the processes do the same work:

- An operation starts only when all processes have come to rest after the previous one. A follower that was delayed
  would otherwise receive several log entries in one message, which is cheaper.
- Timers cost instructions per second and not per operation, so their rate is measured and subtracted.
- Checkpoints of the metadata store are left out. One is written every ten seconds, so it covers thousands of
  operations at full speed, but a small and varying number under callgrind.

The counts leave out the kernel. Callgrind also hides the SHA extensions of the processor, so SHA-256 costs more here.
"""

import os
import random
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

TIMEOUT_SECONDS = 180
# A multiple of the periods of the timers, so that it does not matter when the measurement starts.
IDLE_SECONDS = 15
# Processes under callgrind are slow, and stop while they write a profile. That must not cause an election.
META_FLAGS = ["--election-timeout-max=6s", "--raft-heartbeat=1s", "--suspect-timeout=5m", "--dead-timeout=10m"]
# The default depends on the number of cores.
SERVER_FLAGS = ["--worker-threads=1"]
# Callgrind counts nothing inside this function.
CHECKPOINT_FUNCTION = "dfs_raft::store::database::MetaDatabase::commit"
SMALL_CONTENT_BYTES = 4096
# The first operations open connections and acquire leases.
WARM_UP_OPERATIONS = 30


def wait_until(description, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"error: timed out waiting until {description}")
        time.sleep(0.2)


class ProfiledProcess:
    """A program that runs under callgrind."""

    def __init__(self, name, directory, command):
        self.name = name
        self._directory = directory
        self._dumps = 0
        with open(directory / f"{name}.log", "wb") as log:
            callgrind = [
                "valgrind", "--tool=callgrind", f"--callgrind-out-file={directory}/{name}.profile",
                f"--toggle-collect={CHECKPOINT_FUNCTION}", "--collect-atstart=yes",
            ]
            self._process = subprocess.Popen([*callgrind, *command], stdout=log, stderr=log)

    def thread_activity(self):
        """Returns the CPU time of each thread, or `None` if one is running or waiting for the disk."""
        if self._process.poll() is not None:
            sys.exit(f"error: {self.name} has exited:\n{(self._directory / f'{self.name}.log').read_text()[-2000:]}")
        times = []
        for thread in Path(f"/proc/{self._process.pid}/task").iterdir():
            try:
                if (thread / "stat").read_text().rpartition(") ")[2][0] != "S":
                    return None
                times.append((thread / "schedstat").read_text())
            except (FileNotFoundError, ProcessLookupError):
                return None
        return times

    def take_profile(self, destination):
        """Writes the profile since the previous one to `destination`, and returns its number of instructions."""
        subprocess.run(
            ["vgdb", f"--pid={self._process.pid}", "dump"], check=True, capture_output=True, timeout=TIMEOUT_SECONDS
        )
        self._dumps += 1
        shutil.move(self._directory / f"{self.name}.profile.{self._dumps}", destination)
        return int(re.search(r"^totals: (\d+)", destination.read_text(), re.MULTILINE)[1])

    def kill(self):
        self._process.kill()
        self._process.wait()


class ProfiledCluster:
    """The servers and the mount. Each machine is a directory and a loopback address."""

    def __init__(self, programs, directory):
        self._programs = programs
        self._directory = directory
        self.mount_point = directory / "mnt"
        self.processes = []

    def _dfsctl(self, *arguments, check=True):
        command = [self._programs / "dfsctl", *arguments]
        result = subprocess.run(command, check=False, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        if check and result.returncode != 0:
            sys.exit(f"error: dfsctl {arguments[0]} failed: {result.stderr}")
        return result.stdout

    def _start_server(self, role, number):
        name = f"{role}-{number}"
        root = self._directory / name
        port = 4001 if role == "meta" else 4000
        setup = ["join", self._dfsctl("token", "create", "--role", role).strip()] if self.processes else ["init"]
        self._dfsctl(*setup, f"--root={root}", f"--name={name}", f"--listen=127.0.0.{number}:{port}")
        flags = SERVER_FLAGS + (META_FLAGS if role == "meta" else [])
        command = [self._programs / f"dfs-{role}", f"--config={root}/etc/dfs/{role}.toml", *flags]
        self.processes.append(ProfiledProcess(name, self._directory, command))

    def _wait_for_status(self, *texts):
        def is_reached():
            self.is_at_rest()
            status = self._dfsctl("status", check=False)
            return all(text in status for text in texts)

        wait_until(f"the status contains {texts}", is_reached)

    def start(self):
        os.environ["DFS_CREDENTIALS"] = f"{self._directory}/meta-1/etc/dfs/admin.pem"
        os.environ["DFS_RUN_DIR"] = f"{self._directory}/run"
        self._start_server("meta", 1)
        self._wait_for_status("1 of 1 reachable")
        for role, number in [("meta", 2), ("meta", 3), ("storage", 1), ("storage", 2), ("storage", 3)]:
            self._start_server(role, number)
        self._wait_for_status("health OK", "3 of 3 reachable", "3 alive")
        self.mount_point.mkdir()
        command = [self._programs / "mount.dfs", self.mount_point, "--foreground", "-o", "short_circuit=off"]
        self.processes.append(ProfiledProcess("mount", self._directory, command))
        wait_until("the file system is mounted", lambda: self.is_at_rest() and self.mount_point.is_mount())

    def check_leader(self):
        if "meta-1 is the leader" not in self._dfsctl("status", check=False):
            sys.exit("error: the leader has changed during the measurement")

    def is_at_rest(self):
        # One look does not suffice: a process that it has passed can be woken by one that then goes to sleep.
        first, second = ([process.thread_activity() for process in self.processes] for _ in range(2))
        return None not in first and first == second

    def wait_for_rest(self):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not self.is_at_rest():
            if time.monotonic() > deadline:
                sys.exit("error: the cluster does not come to rest")
            time.sleep(0.001)

    def stop(self):
        subprocess.run(["umount", "--lazy", "--no-canonicalize", self.mount_point], check=False, capture_output=True)
        for process in self.processes:
            process.kill()


class InstructionCounter:
    """Measures workloads on a running cluster."""

    def __init__(self, cluster, profiles):
        self._cluster = cluster
        self._profiles = profiles
        self._last_profile_at = {}

    def _take_profiles(self, title):
        """Returns the instructions and the seconds of each process since its previous profile."""
        counts = {}
        for process in self._cluster.processes:
            instructions = process.take_profile(self._profiles / f"{title}.{process.name}")
            now = time.monotonic()
            counts[process.name] = (instructions, now - self._last_profile_at.get(process.name, now))
            self._last_profile_at[process.name] = now
        return counts

    def idle_rates(self):
        """Returns the instructions per second of each process while nothing uses the mount."""
        self._take_profiles("idle")
        time.sleep(IDLE_SECONDS)
        return {name: instructions / seconds for name, (instructions, seconds) in self._take_profiles("idle").items()}

    def run(self, operation, paths):
        for path in paths:
            operation(path)
            self._cluster.wait_for_rest()

    def measure(self, title, operation, paths, idle_rates):
        """Returns the instructions of each process for one operation."""
        self._take_profiles(title)
        self.run(operation, paths)
        counts = self._take_profiles(title)
        return {
            name: (instructions - idle_rates[name] * seconds) / len(paths)
            for name, (instructions, seconds) in counts.items()
        }


def create_small_file(path):
    with open(path, "xb", buffering=0) as file:
        file.write(os.urandom(SMALL_CONTENT_BYTES))


# Each one is applied to all paths before the next.
WORKLOADS = [
    ("mkdir", lambda path: os.mkdir(f"{path}.directory")),
    ("create", create_small_file),
    ("rename", lambda path: os.rename(path, f"{path}.new")),
    ("unlink", lambda path: os.unlink(f"{path}.new")),
]
# The heading of each column, and the processes whose mean it shows.
ROLES = [
    ("leader", ["meta-1"]),
    ("follower", ["meta-2", "meta-3"]),
    ("storage node", ["storage-1", "storage-2", "storage-3"]),
    ("mount", ["mount"]),
]


def print_row(title, counts):
    # Rounding hides the noise around zero of a role that takes no part.
    means = (max(0, round(sum(counts[name] for name in names) / len(names), -3)) for _, names in ROLES)
    print(f"| {title} | {' | '.join(f'{mean:,.0f}' for mean in means)} |", flush=True)


def new_paths(directory, count):
    """Creates `directory`, and returns paths in it. Their names have no pattern, but are the same in every run."""
    directory.mkdir()
    generator = random.Random(directory.name)
    return [directory / generator.randbytes(6).hex() for _ in range(count)]


def main():
    directory, programs, profiles = map(Path, sys.argv[1:4])
    operations = int(sys.argv[4])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    cluster = ProfiledCluster(programs, directory)
    try:
        cluster.start()
        counter = InstructionCounter(cluster, profiles)
        # This lets the cluster finish its start, which would otherwise count as idle work.
        counter.idle_rates()
        idle_rates = counter.idle_rates()
        print(f"| instructions | {' | '.join(heading for heading, _ in ROLES)} |\n|---|{'--:|' * len(ROLES)}")
        paths = new_paths(cluster.mount_point / "work", WARM_UP_OPERATIONS + operations)
        for title, operation in WORKLOADS:
            counter.run(operation, paths[:WARM_UP_OPERATIONS])
            print_row(title, counter.measure(title, operation, paths[WARM_UP_OPERATIONS:], idle_rates))
        print_row("one idle second", idle_rates)
        cluster.check_leader()
    finally:
        cluster.stop()


if __name__ == "__main__":
    main()
