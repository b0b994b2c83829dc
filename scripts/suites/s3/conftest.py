"""The cluster, the gateways and the buckets of the tests. Run them through scripts/suites/s3.sh."""

import itertools
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from harness import Bucket, Cluster, Gateway, free_address

BUCKET_NUMBERS = itertools.count()


@pytest.fixture(scope="session")
def cluster():
    """A cluster with a mount and a gateway. Its environment file is applied to this process."""
    directory = Path(tempfile.mkdtemp())
    # Other users must reach the mount.
    directory.chmod(0o755)
    metrics = free_address()
    select = ["--dir", directory / "cluster", "--quiet"]
    try:
        options = ["--s3", "--no-console", "--mount", directory / "mnt", f"--meta-arg=--metrics-listen={metrics}"]
        subprocess.run(["dfsctl", "dev", "up", *select, *options], check=True)
        variables = subprocess.check_output(["sh", "-c", '. "$0" && env -0', directory / "cluster/env"], text=True)
        os.environ.clear()
        os.environ.update(entry.split("=", 1) for entry in variables.split("\0") if entry)
        # No configuration of the user may apply.
        for name in ["AWS_CA_BUNDLE", "AWS_PROFILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"]:
            os.environ.pop(name, None)
        os.environ.update(HOME=str(directory), NO_PROXY="*", no_proxy="*", AWS_EC2_METADATA_DISABLED="true")
        yield Cluster(directory, metrics)
    finally:
        subprocess.run(["dfsctl", "dev", "down", *select], check=True)
        shutil.rmtree(directory)


@pytest.fixture(scope="session")
def s3(cluster):
    return cluster.client()


@pytest.fixture
def bucket(cluster, s3):
    name = f"bucket-{next(BUCKET_NUMBERS)}"
    s3.create_bucket(Bucket=name)
    return Bucket(s3, name, cluster.mount / name)


@pytest.fixture
def start_gateway(cluster):
    """Starts further gateways, which are killed after the test."""
    gateways = []

    def start(*options, crash_point=None):
        gateways.append(Gateway(cluster, options, crash_point))
        gateways[-1].wait_until_listening()
        return gateways[-1]

    yield start
    for gateway in gateways:
        gateway.process.kill()
        gateway.process.wait()
