"""Handles for a cluster, a gateway and a bucket."""

import json
import os
import socket
import subprocess
import time
import urllib.error
import urllib.request
from contextlib import contextmanager
from urllib.parse import urlsplit

import boto3
import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.exceptions import ClientError

MIB = 1 << 20
PART = 5 * MIB
TIMEOUT_S = 60


def free_address():
    """Returns an address that no outgoing connection can take, because those use 127.0.0.1."""
    host = f"127.90.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
    with socket.socket() as probe:
        probe.bind((host, 0))
        return f"{host}:{probe.getsockname()[1]}"


def wait_until(condition):
    """Waits for a process to start, or for its periodic work."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


@contextmanager
def fails_with(code):
    with pytest.raises(ClientError) as raised:
        yield
    assert raised.value.response["Error"]["Code"] == code, raised.value.response


def dfsctl(*arguments):
    return subprocess.check_output(["dfsctl", *map(str, arguments)], text=True)


def explain(path):
    """Returns the layout and state of a healthy file. On a busy machine, the command fails because a node is slow."""
    result = subprocess.run(["dfsctl", "explain", path, "--chunks", "--json"], stdout=subprocess.PIPE, check=False)
    explanation = json.loads(result.stdout)
    assert result.returncode == 0 or explanation["verdict"] == "slow", explanation
    return explanation


def metric(address, series):
    with urllib.request.urlopen(f"http://{address}/metrics") as response:
        lines = response.read().decode().splitlines()
    return float(next(line for line in lines if line.startswith(series + " ")).split()[-1])


def signed_head(method, url, headers):
    """Returns the head of a request with the default access key, for sending it by hand."""
    request = AWSRequest(method, url, headers={"X-Amz-Content-SHA256": "UNSIGNED-PAYLOAD", **headers})
    SigV4Auth(boto3.Session().get_credentials(), "s3", "us-east-1").add_auth(request)
    target = urlsplit(url)
    lines = [f"{method} {target._replace(scheme='', netloc='').geturl()} HTTP/1.1", *(f"{name}: {value}" for name, value in request.headers.items())]
    if "Host" not in headers:
        lines.append(f"Host: {target.netloc}")
    return "\r\n".join([*lines, "Connection: close", "", ""]).encode()


def connect(url, source="127.0.0.1"):
    target = urlsplit(url)
    return socket.create_connection((target.hostname, target.port), timeout=TIMEOUT_S, source_address=(source, 0))


def status_of(url, method="GET", data=None, headers=None):
    try:
        with urllib.request.urlopen(urllib.request.Request(url, data, headers or {}, method=method)) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code


def permissions_of(path):
    """Returns the owner, the group and the ACL."""
    return subprocess.check_output(["getfacl", "--absolute-names", "--numeric", path], text=True).splitlines()[1:]


def exchange(url, data):
    """Sends bytes, and returns all that the gateway responds."""
    with connect(url) as connection:
        connection.sendall(data)
        return connection.makefile("rb").read()


class Cluster:
    def __init__(self, directory, metrics):
        self.directory = directory
        self.mount = directory / "mnt"
        self.metrics = metrics
        self.url = os.environ["AWS_ENDPOINT_URL"]

    def client(self, url=None, key=None, **options):
        """Returns a client that never retries, so that it hides no failure."""
        config = Config(signature_version="s3v4", retries={"total_max_attempts": 1}, max_pool_connections=128)
        if key:
            options.update(aws_access_key_id=key["access_key_id"], aws_secret_access_key=key["secret_access_key"])
        return boto3.client("s3", endpoint_url=url or self.url, config=config, **options)

    def create_key(self, *options):
        return json.loads(dfsctl("s3", "key", "create", "--json", *options))

    @contextmanager
    def storage_paused(self):
        nodes = ["storage-1", "storage-2", "storage-3"]
        for node in nodes:
            dfsctl("dev", "pause", node)
        try:
            yield
        finally:
            for node in nodes:
                dfsctl("dev", "resume", node)


class Gateway:
    def __init__(self, cluster, options, crash_point):
        self.address = free_address()
        is_encrypted = any(str(option).startswith("--tls") for option in options)
        self.url = f"{'https' if is_encrypted else 'http'}://{self.address}"
        credentials = cluster.directory / "gateway.pem"
        if not credentials.exists():
            dfsctl("join", dfsctl("token", "create", "--role", "s3").strip(), "--credentials", credentials)
        environment = {"DFS_CRASH_POINT": crash_point} if crash_point else {}
        command = ["dfs-s3", "--listen", self.address, "--credentials", credentials, *options]
        self.process = subprocess.Popen(command, env={**os.environ, **environment})

    def peak_memory_mib(self):
        with open(f"/proc/{self.process.pid}/status") as status:
            return next(int(line.split()[1]) for line in status if line.startswith("VmHWM:")) >> 10

    def wait_until_listening(self):
        def is_listening():
            assert self.process.poll() is None, "the gateway has exited"
            try:
                connect(self.url).close()
            except ConnectionRefusedError:
                return False
            return True

        wait_until(is_listening)


class Bucket:
    """A bucket as one client sees it. Any operation of the client can be called without naming the bucket."""

    def __init__(self, client, name, path):
        self.client = client
        self.name = name
        self.path = path

    def __getattr__(self, operation):
        return lambda **arguments: getattr(self.client, operation)(Bucket=self.name, **arguments)

    def through(self, client):
        return Bucket(client, self.name, self.path)

    def put(self, key, body=b"", **arguments):
        return self.put_object(Key=key, Body=body, **arguments)["ETag"]

    def get(self, key, **arguments):
        return self.get_object(Key=key, **arguments)["Body"].read()

    def keys(self, **arguments):
        pages = self.client.get_paginator("list_objects_v2").paginate(Bucket=self.name, **arguments)
        return [entry["Key"] for page in pages for entry in page.get("Contents", [])]

    def prefixes(self, **arguments):
        pages = self.client.get_paginator("list_objects_v2").paginate(Bucket=self.name, Delimiter="/", **arguments)
        return [entry["Prefix"] for page in pages for entry in page.get("CommonPrefixes", [])]

    def has(self, key):
        try:
            self.head_object(Key=key)
        except ClientError as error:
            assert error.response["Error"]["Code"] == "404", error.response
            return False
        return True

    def has_path(self, path):
        """Returns whether a file or directory exists, without making the mount use it."""
        return subprocess.run(["dfsctl", "stat", f"/{self.name}/{path}"], capture_output=True).returncode == 0

    def upload_parts(self, key, bodies, **arguments):
        """Starts an upload, and returns the arguments that complete it."""
        upload = {"Key": key, "UploadId": self.create_multipart_upload(Key=key, **arguments)["UploadId"]}
        parts = [
            {"PartNumber": number, "ETag": self.upload_part(**upload, PartNumber=number, Body=body)["ETag"]}
            for number, body in enumerate(bodies, 1)
        ]
        return {**upload, "MultipartUpload": {"Parts": parts}}

    def tree(self):
        """Returns all paths on the mount."""
        return sorted(str(path.relative_to(self.path)) for path in self.path.rglob("*"))
