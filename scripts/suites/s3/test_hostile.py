"""Peers, keys and users of a mount that try to deny the gateway to others."""

import os
import resource
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest
from harness import MIB, connect, dfsctl, exchange, signed_head, wait_until


@pytest.fixture
def connections():
    """Closes the connections of a test at its end."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    with ExitStack() as stack:
        yield lambda *arguments: stack.enter_context(connect(*arguments))


def test_connections_without_a_key_do_not_keep_others_out(cluster, bucket, start_gateway, connections):
    gateway = start_gateway()
    early = connections(gateway.url)
    for _ in range(2500):
        connections(gateway.url, "127.0.0.9").sendall(b"GET / HTTP/1.1\r\nA: " + b"a" * 30_000)
    bucket.through(cluster.client(gateway.url)).put("f", b"data")
    early.sendall(signed_head("GET", f"{gateway.url}/{bucket.name}/f", {}))
    assert early.makefile("rb").read().endswith(b"data")
    assert gateway.peak_memory_mib() < 160


def test_signature_cannot_multiply_a_header(cluster, bucket):
    head = signed_head("GET", f"{cluster.url}/{bucket.name}", {"A": "a" * 4000})
    response = exchange(cluster.url, head.replace(b"SignedHeaders=", b"SignedHeaders=" + b"a;" * 4000))
    assert b"RequestHeaderSectionTooLarge" in response


def test_stalled_requests_do_not_stop_other_keys_or_the_signer_of_a_url(cluster, bucket, start_gateway, connections):
    gateway = start_gateway("--memory", "16M")
    data = os.urandom(20 * MIB)
    bucket.put("large", data)
    signer, *others = (cluster.client(gateway.url, cluster.create_key()) for _ in range(2))
    for operation, method, length in [("get_object", "GET", 0), ("put_object", "PUT", 100 * MIB)]:
        url = urlsplit(signer.generate_presigned_url(operation, {"Bucket": bucket.name, "Key": "large"}))
        head = f"{method} {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nContent-Length: {length}\r\n\r\n"
        # More than all turns of the gateway.
        for number in range(200):
            connections(gateway.url, f"127.0.1.{1 + number % 4 + (4 if length else 0)}").sendall(head.encode())
    for client in [signer, *others]:
        bucket.through(client).put("f", data)
        assert bucket.through(client).get("f") == data


def test_attributes_from_a_mount_do_not_inflate_a_response(bucket):
    bucket.put("f", b"x")
    binding = os.getxattr(bucket.path / "f", "user.s3.object").split()[0]
    for name, value in [("object", binding + b" " + b"a" * 20_000), ("content-type", b"a" * 20_000), ("tags", b"a&" * 10_000)]:
        os.setxattr(bucket.path / "f", f"user.s3.{name}", value)
    head = bucket.head_object(Key="f")
    assert sum(map(len, head["ResponseMetadata"]["HTTPHeaders"].values())) < 1000
    assert len(bucket.list_objects_v2()["Contents"][0]["ETag"]) < 50
    assert len(bucket.get_object_tagging(Key="f")["TagSet"]) <= 10


def test_foreign_directory_for_uploads_stops_neither_uploads_nor_their_expiry(s3, bucket, start_gateway):
    planted = bucket.path / ".s3-uploads.0"
    (planted / ("0" * 48)).mkdir(parents=True)
    os.utime(planted / ("0" * 48), (0, 0))
    os.chown(planted, 1234, 1234)
    later = f"{bucket.name}-later"
    s3.create_bucket(Bucket=later)
    s3.create_multipart_upload(Bucket=later, Key="f")
    bucket.create_multipart_upload(Key="abandoned")
    cleaner = start_gateway("--upload-expiry", "1s")
    wait_until(lambda: all("Uploads" not in s3.list_multipart_uploads(Bucket=name) for name in [bucket.name, later]))
    cleaner.process.kill()
    cleaner.process.wait()
    bucket.complete_multipart_upload(**bucket.upload_parts("f", [b"data"]))
    assert bucket.get("f") == b"data"


@pytest.mark.parametrize("uid", [0, 1001])
def test_cleanup_leaves_other_directories_with_the_names_of_uploads(cluster, bucket, start_gateway, uid):
    bucket.path.chmod(0o777)
    user = bucket.through(cluster.client(key=cluster.create_key("--uid", str(uid)))) if uid else bucket
    area = bucket.path / f".s3-uploads.{uid}"
    user.upload_parts("f", [b"x"])
    [abandoned] = area.iterdir()
    record = os.getxattr(abandoned / "upload", "user.s3.upload")
    in_area = area / ("0" * 48)
    private, shared, with_foreign_record = (bucket.path / f"{area.name}.{digit * 47}x" for digit in "abc")
    planted = {in_area: 0o700, private: 0o700, shared: 0o1777, with_foreign_record: 0o700}
    for directory, mode in planted.items():
        (directory / "d").mkdir(parents=True)
        for name in ["00001", "d/f", "upload"]:
            (directory / name).write_text("precious")
        for path in [directory, *directory.rglob("*")]:
            os.chown(path, uid, uid)
        directory.chmod(mode)
    os.setxattr(shared, "user.s3.multipart-directory", b"")
    os.setxattr(with_foreign_record / "upload", "user.s3.upload", record)
    os.chown(with_foreign_record / "upload", 1234, 1234)
    # The cleanup reaches this directory last, and removes it because it is empty.
    last = bucket.path / f"{area.name}.{'f' * 47}x"
    last.mkdir(0o700)
    os.chown(last, uid, uid)
    for directory in [abandoned, *planted, last]:
        os.utime(directory, (0, 0))
    start_gateway()
    wait_until(lambda: not last.exists())
    assert not abandoned.exists()
    for directory in planted:
        assert [(directory / name).read_text() for name in ["00001", "d/f", "upload"]] == ["precious"] * 3


@pytest.mark.parametrize("squatted", ["", "own/"])
def test_user_of_a_sticky_bucket_cannot_block_the_uploads_of_another(cluster, bucket, squatted):
    bucket.path.chmod(0o1777)
    (bucket.path / "own").mkdir()
    (bucket.path / "own").chmod(0o1777)
    dfsctl("quota", "set", bucket.path / "own", "--bytes", "1G")
    planted = bucket.path / f"{squatted}.s3-uploads.1000"
    planted.mkdir(0o700)
    os.chown(planted, 1234, 1234)
    before = bucket.tree()
    user = bucket.through(cluster.client(key=cluster.create_key("--uid", "1000")))
    for key in ["f", "own/f"]:
        aborted = user.upload_parts(key, [b"other"])["UploadId"]
        completion = user.upload_parts(key, [b"data"])
        assert [upload["UploadId"] for upload in user.list_multipart_uploads()["Uploads"]] == [aborted, completion["UploadId"]]
        user.abort_multipart_upload(Key=key, UploadId=aborted)
        user.complete_multipart_upload(**completion)
        assert user.get(key) == b"data"
    assert bucket.tree() == sorted([*before, "f", "own/f"])


@pytest.mark.full
def test_listing_of_many_hidden_directories_ends_its_pages_early(bucket):
    for number in range(8500):
        hidden = bucket.path / f"hidden-{number:04}"
        hidden.mkdir()
        os.setxattr(hidden, "user.s3.object", b"implicit kept")
    for key in ["hidden-8300/f", "last"]:
        bucket.put(key)
    first = bucket.list_objects_v2(Delimiter="/")
    assert first["IsTruncated"] and first["KeyCount"] == 0
    assert bucket.prefixes() == ["hidden-8300/"] and bucket.keys(Delimiter="/") == ["last"]
    pages = bucket.client.get_paginator("list_objects").paginate(Bucket=bucket.name, Delimiter="/")
    assert [entry["Key"] for page in pages for entry in page.get("Contents", [])] == ["last"]


def test_unknown_keys_do_not_keep_a_new_key_out(cluster, bucket, start_gateway, connections):
    gateway = start_gateway()
    head = signed_head("GET", f"{gateway.url}/{bucket.name}", {})
    known = os.environ["AWS_ACCESS_KEY_ID"].encode()
    unknown = known[:-4] + (b"AAAA" if known[-4:] != b"AAAA" else b"BBBB")
    assert b"InvalidAccessKeyId" in exchange(gateway.url, head.replace(known, unknown))
    flood = [connections(gateway.url, "127.0.0.9") for _ in range(1000)]
    for connection in flood:
        connection.sendall(head.replace(known, unknown))
    bucket.through(cluster.client(gateway.url)).put("f", b"data")
