"""The rotation of the certificate authority. It has a cluster of its own, in which every credential is in use."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import boto3
import pytest
from botocore.config import Config
from harness import MIB


@pytest.mark.full
def test_no_request_fails_during_or_after_a_rotation(tmp_path):
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("DFS_", "AWS_"))}
    select = ["--dir", tmp_path / "cluster", "--quiet"]

    def in_cluster(command):
        return subprocess.check_output(["sh", "-c", f'. "$0" && {command}', tmp_path / "cluster/env"], env=clean, text=True)

    def new_client():
        key = json.loads(in_cluster("dfsctl s3 key create --json"))
        return boto3.Session(key["access_key_id"], key["secret_access_key"], region_name="us-east-1").client(
            "s3", endpoint_url=in_cluster("printf %s $AWS_ENDPOINT_URL"), config=Config(retries={"total_max_attempts": 1})
        )

    def use(client):
        data = os.urandom(MIB)
        client.put_object(Bucket="data", Key="f", Body=data)
        assert client.get_object(Bucket="data", Key="f")["Body"].read() == data

    subprocess.run(["dfsctl", "dev", "up", *select, "--s3", "--no-console"], env=clean, check=True)
    try:
        busy = new_client()
        idle = new_client()
        busy.create_bucket(Bucket="data")
        use(idle)
        with ThreadPoolExecutor(1) as pool:
            rotation = pool.submit(in_cluster, "dfsctl ca rotate --timeout 60s")
            while not rotation.done():
                use(busy)
            rotation.result()
        # A new connection to the cluster is what an outdated certificate would fail.
        in_cluster("dfsctl dev stop storage-1 && dfsctl dev start storage-1")
        for client in [busy, idle, new_client()]:
            use(client)
    finally:
        subprocess.run(["dfsctl", "dev", "down", *select], env=clean, check=True)
