"""Gateways that are killed, and gateways under load."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ConnectionClosedError
from harness import MIB, PART, connect, dfsctl, signed_head, wait_until


@pytest.fixture
def crash(cluster, bucket, start_gateway):
    """Sends a request to a gateway that dies at a crash point."""

    def run(point, request):
        gateway = start_gateway(crash_point=point)
        with pytest.raises(ConnectionClosedError):
            request(bucket.through(cluster.client(gateway.url)))
        assert gateway.process.wait() == -signal.SIGKILL

    return run


def test_killed_put_leaves_the_old_object(bucket, crash):
    bucket.put("f", b"old")
    crash("commit-chunks-stored", lambda dying: dying.put("f", os.urandom(9 * MIB)))
    crash("s3-directory-created", lambda dying: dying.put("dir/f", b"new"))
    assert not bucket.has("dir/f") and bucket.get("f") == b"old"
    bucket.put("dir/f", b"new")
    assert bucket.keys() == ["dir/f", "f"]
    assert bucket.get("dir/f") == b"new"


def test_killed_delete_leaves_no_implied_directory_in_s3(bucket, crash):
    bucket.put("a/b/f")
    crash("s3-object-deleted", lambda dying: dying.delete_object(Key="a/b/f"))
    assert bucket.keys() == bucket.prefixes() == []


@pytest.mark.parametrize("occurrence", [1, 2])
def test_killed_creation_of_a_nested_upload_expires(bucket, crash, start_gateway, occurrence):
    (bucket.path / "nested").mkdir()
    dfsctl("quota", "set", bucket.path / "nested", "--bytes", "1M")
    crash(f"s3-upload-created:{occurrence}", lambda dying: dying.create_multipart_upload(Key="nested/f"))
    start_gateway("--upload-expiry", "1s")
    wait_until(lambda: os.listdir(bucket.path) == ["nested"])
    assert bucket.tree() == ["nested"]


def test_killed_creation_of_an_upload_expires(bucket, crash, start_gateway):
    crash("s3-upload-created", lambda dying: dying.create_multipart_upload(Key="f"))
    assert "Uploads" not in bucket.list_multipart_uploads()
    start_gateway("--upload-expiry", "1s")
    wait_until(lambda: os.listdir(bucket.path) == [])


def test_killed_completion_is_finished_by_a_retry(bucket, crash):
    bucket.put("f", b"old")
    bodies = [os.urandom(PART), b"end"]
    completion = {**bucket.upload_parts("f", bodies), "IfMatch": bucket.head_object(Key="f")["ETag"]}
    crash("commit-staged", lambda dying: dying.complete_multipart_upload(**completion))
    assert bucket.get("f") == b"old"
    crash("s3-upload-completed", lambda dying: dying.complete_multipart_upload(**completion))
    bucket.complete_multipart_upload(**completion)
    assert bucket.get("f") == b"".join(bodies) and bucket.tree() == ["f"]


def test_stalled_uploads_of_one_key_do_not_stop_another(cluster, bucket, start_gateway):
    gateway = start_gateway("--memory", "16M")
    url = f"{gateway.url}/{bucket.name}/stalled"
    head = signed_head("PUT", url, {"Content-Length": str(100 * MIB)})
    connections = [connect(url) for _ in range(300)]
    try:
        for connection in connections[:8]:
            connection.sendall(head + bytes(3 * MIB))
        for connection in connections[8:]:
            connection.sendall(head)
        other = bucket.through(cluster.client(gateway.url, cluster.create_key()))
        data = os.urandom(20 * MIB)
        other.put("f", data)
        assert other.get("f") == data
    finally:
        for connection in connections:
            connection.close()


@pytest.mark.parametrize("upload_mib", [256, pytest.param(5 << 10, marks=pytest.mark.full)])
def test_memory_is_bounded_during_a_large_upload_and_64_downloads(cluster, bucket, start_gateway, upload_mib):
    gateway = start_gateway()
    bucket.put("download", os.urandom(48 * MIB))
    is_uploaded = threading.Event()
    all_started = threading.Barrier(65, timeout=120)

    def download(_):
        url = f"{gateway.url}/{bucket.name}/download"
        is_first = True
        while is_first or not is_uploaded.is_set():
            with connect(url) as connection:
                connection.sendall(signed_head("GET", url, {}))
                received = len(connection.recv(MIB))
                if is_first:
                    all_started.wait()
                is_first = False
                while piece := connection.recv(MIB):
                    received += len(piece)
                    # Slow readers make the gateway hold its buffers, and leave the processor to the upload.
                    is_uploaded.wait(0.2)
                assert received > 48 * MIB

    with ThreadPoolExecutor(64) as pool:
        downloads = pool.map(download, range(64))
        try:
            all_started.wait()
            url = f"{gateway.url}/{bucket.name}/upload"
            with connect(url) as connection:
                connection.sendall(signed_head("PUT", url, {"Content-Length": str(upload_mib * MIB)}))
                piece = os.urandom(MIB)
                for _ in range(upload_mib):
                    connection.sendall(piece)
                assert b" 200 " in connection.makefile("rb").readline()
        finally:
            is_uploaded.set()
        list(downloads)
    assert gateway.peak_memory_mib() < 512
    assert (bucket.path / "upload").stat().st_size == upload_mib * MIB
