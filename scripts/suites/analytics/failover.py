"""Kills the leader while DuckDB queries a mount with `ro,stale=5s`. No query may fail or pause.

Usage: failover.py STALE_MOUNT CLUSTER_DIRECTORY. Queries the partitions that round_trip.py has written.
"""

import itertools
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import duckdb

MAX_PAUSE = 1.0
# Longer than the staleness bound, so the followers must have heard from a new leader.
SECONDS_AFTER_KILL = 7
ROWS = 500_000
PARTITIONS = 100


def leader():
    # The exit code reports the health of the cluster, which is degraded after the kill.
    status = subprocess.run(["dfsctl", "status", "--json"], check=False, capture_output=True, timeout=30)
    if not status.stdout:
        sys.exit(f"error: dfsctl status failed: {status.stderr.decode()}")
    return json.loads(status.stdout)["meta"]["leader"]


def kill(name, cluster):
    time.sleep(1)
    subprocess.run(["dfsctl", "dev", "kill", name, "--dir", cluster], check=True, stdout=subprocess.DEVNULL, timeout=30)
    time.sleep(SECONDS_AFTER_KILL)


def query(mount, partition):
    # A new connection has no cache, so that every query lists a directory and opens and reads files.
    with duckdb.connect() as connection:
        (total,) = connection.sql(f"SELECT sum(id) FROM '{mount}/parts/part={partition}/*.parquet'").fetchone()
    if total != sum(range(partition, ROWS, PARTITIONS)):
        sys.exit(f"error: wrong sum {total} of partition {partition}")


def main():
    mount, cluster = sys.argv[1:]
    old_leader = leader()
    query(mount, 0)
    completions = [time.monotonic()]
    with ThreadPoolExecutor(1) as pool:
        killer = pool.submit(kill, old_leader, cluster)
        # The loop is paced so that the queries during the election read partitions that are not cached yet.
        for partition in itertools.cycle(range(1, PARTITIONS)):
            query(mount, partition)
            completions.append(time.monotonic())
            if killer.done():
                break
            time.sleep(0.05)
        killer.result()

    pause = max(later - earlier for earlier, later in itertools.pairwise(completions))
    new_leader = leader()
    print(f"    {len(completions) - 1} queries, longest pause {pause:.2f} s, leader {old_leader}, then {new_leader}")
    if new_leader in (None, old_leader):
        sys.exit("error: no new leader was elected")
    if pause > MAX_PAUSE:
        sys.exit(f"error: the queries paused for more than {MAX_PAUSE} s")


if __name__ == "__main__":
    main()
