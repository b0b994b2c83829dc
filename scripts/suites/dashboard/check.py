"""Runs the queries of a Grafana dashboard against a Prometheus that scrapes a development cluster.

usage: check.py DASHBOARD RULES SCRATCH_DIR, in the environment of `dfsctl dev up`

The workload and the failures are repeated until every query has returned a value above zero, so a query with a wrong
metric name, label or label value fails the test.
"""

import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

TIMEOUT_S = 120
# The values of the dashboard's variables. Grafana's rate interval is at least four scrape intervals.
VARIABLES = {"$job": "dfs", "$mount": ".+", "$__rate_interval": "4s"}
# Queries, by panel title and legend, that must return data but may stay at zero: their faults are not injected, or
# are too brief to be scraped reliably.
MAY_BE_ZERO = {
    ("Failed disks", "Failed disks"),
    ("Endangered chunks", "Endangered chunks"),
    ("Missing chunks", "Missing chunks"),
    ("Raw space", "garbage"),
    ("Repair backlog", "in progress"),
    ("Corrupt replicas", "quarantined"),
    ("Corrupt replicas", "found by scrub"),
    ("Time in checkpoints", "{{instance}} stalled"),
    ("Operation errors", "failed commits"),
    ("Oldest pending operation", "{{instance}}"),
    ("Memory budget in use", "{{instance}}"),
}


class Prometheus:
    """A Prometheus server on a free loopback port."""

    def __init__(self, scratch, targets, rules):
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self.address = f"127.0.0.1:{probe.getsockname()[1]}"
        config = scratch / "prometheus.yml"
        # JSON is valid YAML.
        config.write_text(json.dumps({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(rules.resolve())],
            "scrape_configs": [{"job_name": "dfs", "static_configs": [{"targets": targets}]}],
        }))
        self.started = time.time()
        self.process = subprocess.Popen([
            "prometheus",
            f"--config.file={config}",
            f"--storage.tsdb.path={scratch / 'tsdb'}",
            f"--web.listen-address={self.address}",
            "--log.level=error",
        ])

    def close(self):
        self.process.kill()
        self.process.wait()

    def get(self, endpoint, parameters=None):
        url = f"http://{self.address}/api/v1/{endpoint}?{urllib.parse.urlencode(parameters or {})}"
        # The server is local, whatever proxy the environment names.
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(url, timeout=30) as response:
            return json.load(response)["data"]

    def history(self, query):
        """Returns the series of `query` since the start. Exits if Prometheus rejects the query."""
        try:
            span = {"start": self.started, "end": time.time(), "step": 1}
            return self.get("query_range", {"query": query, **span})["result"]
        except urllib.error.HTTPError as error:
            sys.exit(f"Prometheus rejects {query}: {error.read().decode()}")

    def wait_for_targets(self, count):
        deadline = time.monotonic() + TIMEOUT_S
        while self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                if len(self.get("query", {"query": "up == 1"})["result"]) == count:
                    return
            time.sleep(0.2)
        sys.exit(f"Prometheus does not scrape {count} targets")


def dfsctl(*arguments):
    return subprocess.run(["dfsctl", *arguments], check=True, stdout=subprocess.PIPE, text=True, timeout=60).stdout


def listening_addresses(pid):
    """Returns the loopback addresses on which a process listens; see proc_net(5)."""
    sockets = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            sockets.add(os.readlink(descriptor))
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    ports = [int(row[1].split(":")[1], 16) for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in sockets]
    return {f"127.0.0.1:{port}" for port in ports}


def metrics_addresses(cluster):
    addresses = []
    for process in cluster["processes"]:
        if process["name"] == "worker":
            # The leader reports the state of the transfers.
            continue
        pid = process["pid"]
        if process["name"] == "mount":
            # The listed process is the supervisor.
            pid = json.loads(dfsctl("mount", "status", process["address"], "--json"))[0]["pid"]
        (address,) = listening_addresses(pid) - {process["address"]}
        addresses.append(address)
    return addresses


def run_workload(directory, number):
    """Writes, reads, lists and removes files, and provokes errors."""
    paths = [directory / f"{number}-{index}" for index in range(6)]
    for path, size in zip(paths, [4 << 20, 1 << 20, 4096, 4096, 4096, 4096]):
        path.write_bytes(os.urandom(size))
    with open(paths[0], "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        file.read()
    # Another client, whose reads cannot be served from the mount's caches.
    subprocess.run(["dfsctl", "cat", "--short-circuit=off", paths[0]], check=True, stdout=subprocess.DEVNULL, timeout=60)
    with contextlib.suppress(OSError):
        directory.rmdir()
    # Writes a checkpoint.
    dfsctl("meta", "snapshot")
    if number == 1:
        # After the overwrite, only the snapshot refers to the old content.
        dfsctl("snapshot", "create", "--quiet", directory, "first")
        with open(paths[0], "r+b") as file:
            file.write(os.urandom(4 << 20))
    elif number > 1:
        paths[0].unlink()


def expand(query):
    for name, value in VARIABLES.items():
        query = query.replace(name, value)
    return query


def metric_names(text):
    return set(re.findall(r"\bdfs_\w+", text))


def find_problem(prometheus, panel, target):
    """Returns why the query of `target` is not satisfactory yet, or None."""
    series = prometheus.history(expand(target["expr"]))
    values = [float(value) for one in series for _, value in one["values"] if value not in ("NaN", "+Inf", "-Inf")]
    if not values:
        return "no data"
    for label in re.findall(r"\{\{(\w+)\}\}", target["legendFormat"]):
        if not all(label in one["metric"] for one in series):
            return f"no label {label} for the legend"
    if max(values) <= 0 and (panel["title"], target["legendFormat"]) not in MAY_BE_ZERO:
        return "never above zero"
    return None


def check_variables(prometheus, dashboard):
    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", expand(variable["query"])).groups()
            if not prometheus.get(f"label/{label}/values", {"match[]": selector}):
                sys.exit(f"the variable {variable['name']} has no values")


def check_rules(prometheus):
    """Checks that every rule evaluates and uses existing metrics, and that the failures have activated alerts."""
    rules = [rule for group in prometheus.get("rules")["groups"] for rule in group["rules"]]
    known = set(prometheus.get("label/__name__/values"))
    for rule in rules:
        unknown = metric_names(rule["query"]) - known
        if rule["health"] != "ok" or unknown:
            sys.exit(f"rule {rule['name']}: health {rule['health']}, unknown metrics {sorted(unknown)}")
    active = {series["metric"]["alertname"] for series in prometheus.history("ALERTS")}
    inactive = {"DfsProcessDown", "DfsStorageNodeNotAlive", "DfsMetadataNodeLagging"} - active
    if inactive:
        sys.exit(f"the failures did not activate {sorted(inactive)}")
    return len(rules)


def main():
    dashboard_file, rules_file, scratch = map(Path, sys.argv[1:])
    dashboard = json.loads(dashboard_file.read_text())
    queries = [(panel, target) for panel in dashboard["panels"] for target in panel.get("targets", [])]
    cluster = json.loads(dfsctl("dev", "status", "--json"))
    targets = metrics_addresses(cluster)
    directory = Path(os.environ["DFS_MOUNT"]) / "data"

    with contextlib.closing(Prometheus(scratch, targets, rules_file)) as prometheus:
        directory.mkdir()
        # A slow repair leaves a backlog that lasts for several scrapes.
        dfsctl("repair", "limits", "--rate", "1M")
        run_workload(directory, 0)
        run_workload(directory, 1)
        dfsctl("scrub", "start")
        expiring = directory.with_name("expiring")
        expiring.mkdir()
        (expiring / "file").write_bytes(b"old")
        # The metrics of transfers exist only in a cluster that has one.
        directory.with_name("origin").mkdir()
        token = json.loads(dfsctl("mirror", "token", "/replica", "--json"))["token"]
        dfsctl("mirror", "create", "--quiet", "/origin", "--to", token)
        repository = scratch / "repository"
        dfsctl("backup", "create", "--quiet", "/origin", "--to", f"file://{repository}", "--key", f"{repository}.key")
        prometheus.wait_for_targets(len(targets))
        leader = json.loads(dfsctl("dev", "status", "--json"))["leader"]
        dfsctl("dev", "kill", "meta-2" if leader == "meta-1" else "meta-1")
        dfsctl("dev", "kill", "storage-4")
        # Prometheus has seen the counter at zero by now. Otherwise it would compute no rate.
        dfsctl("policy", "set", "--quiet", "--yes", "/expiring", "--expire-after", "1s")

        deadline = time.monotonic() + TIMEOUT_S
        pending = queries
        number = 2
        while pending:
            run_workload(directory, number)
            number += 1
            time.sleep(0.5)
            problems = [(query, problem) for query in pending if (problem := find_problem(prometheus, *query))]
            pending = [query for query, _ in problems]
            if pending and time.monotonic() > deadline:
                sys.exit("\n".join(f"{panel['title']}: {problem}: {target['expr']}" for (panel, target), problem in problems))
        check_variables(prometheus, dashboard)
        rule_count = check_rules(prometheus)
    print(f"    {len(queries)} queries return data, and {rule_count} alerting rules evaluate")


if __name__ == "__main__":
    main()
