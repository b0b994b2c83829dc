"""Buckets and objects, and their relation to the files on a mount."""

import base64
import datetime
import hashlib
import os
import socket
import subprocess
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError
from harness import MIB, connect, dfsctl, exchange, fails_with, metric, signed_head


def md5_etag(data):
    return f'"{hashlib.md5(data).hexdigest()}"'


def test_buckets_are_top_level_directories(cluster, s3, bucket):
    (cluster.mount / "made-on-mount/empty/directories").mkdir(parents=True)
    (cluster.mount / "Not_A_Bucket").mkdir()
    (cluster.mount / "a-file").touch()
    pages = s3.get_paginator("list_buckets").paginate(PaginationConfig={"PageSize": 1})
    names = [entry["Name"] for page in pages for entry in page["Buckets"]]
    assert names == sorted(set(names)) and {bucket.name, "made-on-mount"} <= set(names)
    assert not {"Not_A_Bucket", "a-file"} & set(names)
    assert bucket.get_bucket_location()["LocationConstraint"] is None
    with fails_with("BucketAlreadyOwnedByYou"):
        bucket.create_bucket()
    with fails_with("NoSuchBucket"):
        s3.list_objects_v2(Bucket="a-file")
    bucket.put("a/b")
    with fails_with("BucketNotEmpty"):
        bucket.delete_bucket()
    with fails_with("BucketNotEmpty"):
        s3.delete_bucket(Bucket="made-on-mount")
    s3.delete_object(Bucket="made-on-mount", Key="empty/directories/")
    s3.delete_bucket(Bucket="made-on-mount")
    with fails_with("404"):
        s3.head_bucket(Bucket="made-on-mount")


@pytest.mark.parametrize("size", [0, 1, 4096, MIB, 4 * MIB + 1, 9 * MIB])
def test_writes_are_visible_on_the_other_side_when_they_return(bucket, size):
    path = bucket.path / "dir/f"
    for _ in range(2):
        # The mount caches that the name is missing, and later the old content.
        path.exists()
        data = os.urandom(size)
        assert bucket.put("dir/f", data) == md5_etag(data)
        assert path.read_bytes() == data == bucket.get("dir/f")
        assert bucket.list_objects_v2()["Contents"][0]["ETag"] == md5_etag(data)

        data = os.urandom(size + 1)
        path.write_bytes(data)
        assert path.read_bytes() == data == bucket.get("dir/f")
        assert "-" in bucket.head_object(Key="dir/f")["ETag"]
    bucket.delete_object(Key="dir/f")
    assert not path.exists()


def test_copied_attributes_do_not_give_another_file_the_entity_tag(bucket):
    etag = bucket.put("a", b"old")
    with open(bucket.path / "b", "wb") as file:
        for name in os.listxattr(bucket.path / "a"):
            os.setxattr(file.fileno(), name, os.getxattr(bucket.path / "a", name))
        file.write(b"new")
    head = bucket.head_object(Key="b", ChecksumMode="ENABLED")
    assert head["ETag"] != etag and "ChecksumCRC32" not in head


def test_headers_metadata_and_tags_are_extended_attributes(bucket):
    headers = {"ContentType": "text/csv", "ContentEncoding": "gzip", "CacheControl": "no-cache", "Metadata": {"run": "7"}}
    bucket.put("f", b"x", Tagging="a=1&b=x%20y", **headers)
    assert os.getxattr(bucket.path / "f", "user.s3.meta.run") == b"7"
    bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/f")
    for key in ["f", "copy"]:
        assert headers.items() <= bucket.head_object(Key=key).items()
        assert bucket.get_object_tagging(Key=key)["TagSet"] == [{"Key": "a", "Value": "1"}, {"Key": "b", "Value": "x y"}]
    assert bucket.get_object(Key="f", ResponseContentType="a/b")["ContentType"] == "a/b"

    bucket.put_object_tagging(Key="f", Tagging={"TagSet": [{"Key": "c", "Value": ""}]})
    assert bucket.get_object(Key="f")["TagCount"] == 1
    bucket.delete_object_tagging(Key="f")
    assert bucket.get_object_tagging(Key="f")["TagSet"] == []
    with fails_with("InvalidRequest"):
        bucket.copy_object(Key="f", CopySource=f"{bucket.name}/f")
    bucket.copy_object(Key="f", CopySource=f"{bucket.name}/f", MetadataDirective="REPLACE", Metadata={"new": "1"})
    head = bucket.head_object(Key="f")
    assert (head["Metadata"], head["ETag"]) == ({"new": "1"}, md5_etag(b"x"))
    with fails_with("MetadataTooLarge"):
        bucket.put("f", Metadata={"a": "x" * 2048})


def test_user_metadata_ends_with_the_content_but_survives_a_faithful_copy(bucket):
    bucket.put("f", b"old", Metadata={"mtime": "1"}, ContentEncoding="gzip", ContentType="a/b")
    script = "cp -a f same; cp -a f edited; echo new > edited; cp --preserve=xattr edited rewritten; printf new > f"
    subprocess.run(["sh", "-ec", script], cwd=bucket.path, check=True)
    assert bucket.head_object(Key="same")["Metadata"] == {"mtime": "1"}
    for key in ["f", "edited", "rewritten"]:
        head = bucket.head_object(Key=key)
        assert (head["Metadata"], head.get("ContentEncoding"), head["ContentType"]) == ({}, None, "a/b"), key


def test_snapshot_has_the_metadata_and_the_entity_tag_that_the_file_had(bucket):
    for key in ["touched", "edited"]:
        bucket.put(key, b"old", Metadata={"a": "b"})
    script = "touch touched; cp -p edited times; printf new > edited; touch -r times edited"
    subprocess.run(["sh", "-ec", script], cwd=bucket.path, check=True)
    assert "user.s3.meta.a" not in os.listxattr(bucket.path / "edited")
    dfsctl("snapshot", "create", bucket.path, "then")
    for key, metadata in [("touched", {"a": "b"}), ("edited", {})]:
        head = bucket.head_object(Key=f".snapshot/then/{key}")
        assert (head["Metadata"], head["ETag"]) == (metadata, bucket.head_object(Key=key)["ETag"])


def test_put_does_not_follow_a_directory_that_is_renamed_during_its_upload(cluster, bucket):
    bucket.put("current/f", b"old")
    url = f"{cluster.url}/{bucket.name}/current/f"
    with connect(url) as connection:
        connection.sendall(signed_head("PUT", url, {"Content-Length": "3", "Expect": "100-continue"}))
        response = connection.makefile("rb")
        assert b" 100 " in response.readline()
        (bucket.path / "current").rename(bucket.path / "archive")
        connection.sendall(b"new")
        assert b" 200 " in response.read()
    assert (bucket.get("archive/f"), bucket.get("current/f")) == (b"old", b"new")


def test_change_of_metadata_keeps_the_file(bucket):
    bucket.put("f", b"old", Metadata={"md5": "1"})
    (bucket.path / "f").write_bytes(b"new")
    os.setxattr(bucket.path / "f", "user.origin", b"lab")
    os.link(bucket.path / "f", bucket.path / "link")
    etag = bucket.head_object(Key="f")["ETag"]
    bucket.copy_object(Key="f", CopySource=f"{bucket.name}/f", MetadataDirective="REPLACE", Metadata={"mtime": "2"})
    head = bucket.head_object(Key="link", ChecksumMode="ENABLED")
    assert (head["Metadata"], head["ETag"]) == ({"mtime": "2"}, etag) and "ChecksumCRC32" not in head
    assert os.getxattr(bucket.path / "f", "user.origin") == b"lab"


def test_conditional_delete_removes_only_the_expected_version(bucket):
    old = bucket.put("f", b"old")
    new = bucket.put("f", b"newer")
    for condition in [{"IfMatch": old}, {"IfMatchSize": 3}]:
        with fails_with("PreconditionFailed"):
            bucket.delete_object(Key="f", **condition)
    bucket.put("g")
    result = bucket.delete_objects(Delete={"Objects": [{"Key": "f", "ETag": new}, {"Key": "g", "ETag": new}]})
    assert [error["Code"] for error in result["Errors"]] == ["PreconditionFailed"] and bucket.keys() == ["g"]
    with fails_with("NoSuchKey"):
        bucket.delete_object(Key="f", IfMatch="*")

    with ThreadPoolExecutor(2) as pool:
        for number in range(30):
            etag = bucket.put("lock", f"expired {number}".encode())
            released = pool.submit(bucket.delete_object, Key="lock", IfMatch=etag)
            renewed = pool.submit(bucket.put, "lock", b"renewed", IfMatch=etag)
            assert (released.exception() is None) != (renewed.exception() is None)
            assert bucket.has("lock") == (renewed.exception() is None)


def test_copy_gets_the_checksum_that_it_asks_for(bucket):
    data = os.urandom(3 * MIB)
    bucket.put("f", data)
    copied = bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/f", ChecksumAlgorithm="SHA256")
    expected = base64.b64encode(hashlib.sha256(data).digest()).decode()
    assert copied["CopyObjectResult"]["ChecksumSHA256"] == bucket.head_object(Key="copy", ChecksumMode="ENABLED")["ChecksumSHA256"] == expected


def test_unknown_header_is_ignored_and_errors_have_an_id(cluster, bucket):
    url = f"{cluster.url}/{bucket.name}/f"
    assert exchange(url, signed_head("PUT", url, {"Content-Length": "0", "x-amz-next-year": "1"})).startswith(b"HTTP/1.1 200 ")
    head, body = exchange(url, signed_head("GET", url + "-missing", {})).decode().split("\r\n\r\n")
    request_id = head.split("x-amz-request-id: ")[1].split()[0]
    assert f"<RequestId>{request_id}</RequestId></Error>" in body


def test_attributes_from_a_mount_cannot_break_a_response(bucket):
    bucket.put("f", b"x")
    os.setxattr(bucket.path / "f", "user.s3.content-type", b"a\r\nInjected: 1")
    os.setxattr(bucket.path / "f", "user.s3.meta.not a name", b"\xff")
    os.utime(bucket.path / "f", (0, 1 << 50))
    assert bucket.get("f") == b"x" and bucket.keys() == ["f"]


def test_ranges_and_conditions_of_reads(bucket):
    data = os.urandom(5 * MIB)
    etag = bucket.put("f", data)
    for header, expected in [("0-0", data[:1]), ("7-", data[7:]), ("-5", data[-5:]), (f"{MIB - 1}-{99 * MIB}", data[MIB - 1 :])]:
        assert bucket.get("f", Range=f"bytes={header}") == expected
    with fails_with("InvalidRange"):
        bucket.get("f", Range=f"bytes={len(data)}-")
    head = bucket.head_object(Key="f", Range="bytes=7-9")
    assert (head["ResponseMetadata"]["HTTPStatusCode"], head["ContentLength"]) == (206, 3)
    modified = bucket.head_object(Key="f")["LastModified"]
    earlier = modified - datetime.timedelta(seconds=1)
    for code, condition in [
        ("PreconditionFailed", {"IfMatch": '"0"'}),
        ("PreconditionFailed", {"IfUnmodifiedSince": earlier}),
        ("304", {"IfNoneMatch": etag}),
        ("304", {"IfModifiedSince": modified}),
    ]:
        with fails_with(code):
            bucket.get("f", **condition)
    assert bucket.get("f", IfMatch=etag, IfUnmodifiedSince=earlier, IfModifiedSince=earlier) == data


@pytest.mark.parametrize("writer", ["put", "mount"])
def test_get_never_mixes_two_versions(bucket, writer):
    size = 64 * MIB
    bucket.put("f", b"a" * size)
    body = bucket.get_object(Key="f")["Body"]
    start = body.read(MIB)
    if writer == "put":
        bucket.put("f", b"b" * size)
    else:
        with open(bucket.path / "f", "r+b") as file:
            file.write(b"b" * size)
    assert (start + body.read()).count(b"a") == size


def test_one_of_sixteen_writers_on_two_gateways_wins(cluster, bucket, start_gateway):
    buckets = [bucket, bucket.through(cluster.client(start_gateway().url))]

    def race(key, **condition):
        def write(writer):
            try:
                body = f"{writer} {condition}".encode()
                return body, buckets[writer % 2].put(key, body, **condition)
            except ClientError as error:
                assert error.response["Error"]["Code"] == "PreconditionFailed"

        with ThreadPoolExecutor(16) as pool:
            [(body, etag)] = filter(None, pool.map(write, range(16)))
        assert bucket.get(key) == body
        return etag

    for attempt in range(10):
        key = f"new/directory/{attempt}/lock"
        race(key, IfMatch=race(key, IfNoneMatch="*"))
    with fails_with("NoSuchKey"):
        bucket.put("missing", IfMatch='"0"')


def test_rejected_upload_closes_its_connection(bucket):
    bucket.put("f", b"old")
    with pytest.raises(ClientError) as rejected:
        bucket.put("f", b"new", IfNoneMatch="*")
    assert rejected.value.response["ResponseMetadata"]["HTTPHeaders"]["connection"] == "close"


def test_conditions_are_evaluated_with_the_commit(cluster, bucket):
    etag = bucket.put("f", b"old")
    for key, condition in [("f", {"If-Match": etag}), ("g", {"If-None-Match": "*"})]:
        url = f"{cluster.url}/{bucket.name}/{key}"
        with connect(url) as connection:
            connection.sendall(signed_head("PUT", url, {"Content-Length": "1", "Expect": "100-continue", **condition}))
            response = connection.makefile("rb")
            assert b" 100 " in response.readline()
            (bucket.path / key).write_bytes(b"mount")
            connection.sendall(b"x")
            assert b"PreconditionFailed" in response.read()
        assert bucket.get(key) == b"mount"


def test_exclusive_creation_on_a_mount_excludes_a_conditional_put(bucket):
    with open(bucket.path / "lock", "xb") as file:
        with fails_with("PreconditionFailed"):
            bucket.put("lock", b"s3", IfNoneMatch="*")
        file.write(b"mount")
    assert bucket.get("lock") == b"mount"


def test_damaged_uploads_leave_the_old_object(cluster, bucket):
    bucket.put("f", b"old")
    url = f"{cluster.url}/{bucket.name}/f"
    with fails_with("BadDigest"):
        bucket.put("f", b"new", ContentMD5=base64.b64encode(bytes(16)).decode())
    with fails_with("BadDigest"):
        bucket.put("new/f", os.urandom(5 * MIB), ChecksumCRC32="AAAAAA==")
    head = signed_head("PUT", url, {"Content-Length": "3", "X-Amz-Content-SHA256": "0" * 64})
    assert exchange(url, head + b"new").startswith(b"HTTP/1.1 400")
    with connect(url) as connection:
        connection.sendall(signed_head("PUT", url, {"Content-Length": str(6 * MIB)}) + bytes(5 * MIB))
        connection.shutdown(socket.SHUT_WR)
        assert b" 200 " not in connection.makefile("rb").readline()

    def put_chunked(body):
        headers = {
            "Content-Encoding": "aws-chunked",
            "Content-Length": str(len(body)),
            "X-Amz-Content-SHA256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
            "X-Amz-Decoded-Content-Length": "3",
            "X-Amz-Trailer": "x-amz-checksum-crc32",
        }
        return exchange(url, signed_head("PUT", url, headers) + body).split()[1]

    trailer = b"x-amz-checksum-crc32:" + base64.b64encode(zlib.crc32(b"new").to_bytes(4, "big")) + b"\r\n\r\n"
    for body in [b"3\r\nbad\r\n0\r\n" + trailer, b"3\r\nnew\r\n0\r\n\r\n", b"2\r\nne\r\n0\r\n" + trailer, b"3\r\nnew"]:
        assert put_chunked(body) == b"400", body
    assert bucket.get("f") == b"old" and bucket.tree() == ["f"]
    assert put_chunked(b"3\r\nnew\r\n0\r\n" + trailer) == b"200"
    assert bucket.get("f") == b"new" and "ContentEncoding" not in bucket.head_object(Key="f")


def test_keys_that_are_not_paths_are_refused(bucket):
    bucket.put("file")
    bucket.put("dir/f")
    for key in ["a//b", "/a", "a/./b", "x" * 256, ".s3-uploads.0/a"]:
        with fails_with("InvalidArgument"):
            bucket.put(key)
    with fails_with("InvalidArgument"):
        bucket.put("slash/", b"data")
    for key in ["file/below", "file/", "dir"]:
        with fails_with("InvalidRequest"):
            bucket.put(key)
        with fails_with("NoSuchKey"):
            bucket.get(key)
        bucket.delete_object(Key=key)
    assert bucket.keys() == ["dir/f", "file"]


def test_unsupported_features_never_succeed(bucket):
    bucket.put("f", b"old")
    for request in [
        lambda: bucket.put("f", ServerSideEncryption="AES256"),
        lambda: bucket.put("f", ACL="public-read"),
        lambda: bucket.put("f", StorageClass="GLACIER"),
        lambda: bucket.put("f", ObjectLockLegalHoldStatus="ON"),
        lambda: bucket.put("f", WriteOffsetBytes=3),
        lambda: bucket.get("f", VersionId="7"),
        lambda: bucket.delete_object(Key="f", VersionId="7"),
        lambda: bucket.put("f", ExpectedBucketOwner="111122223333"),
        lambda: bucket.put_bucket_versioning(VersioningConfiguration={"Status": "Enabled"}),
        lambda: bucket.put_bucket_policy(Policy="{}"),
    ]:
        with fails_with("NotImplemented"):
            request()
    assert bucket.get("f") == b"old"


def test_quota_write_once_trash_and_snapshots_apply(bucket):
    dfsctl("quota", "set", bucket.path, "--bytes", "10M")
    bucket.put("f", b"old")
    with fails_with("QuotaExceeded"):
        bucket.put("f", bytes(30 * MIB))
    dfsctl("snapshot", "create", bucket.path, "before")
    bucket.put("f", b"new")
    assert bucket.get(".snapshot/before/f") == b"old"
    dfsctl("trash", "restore", bucket.path / "f", "--to", bucket.path / "restored")
    assert bucket.get("restored") == b"old"

    dfsctl("policy", "set", bucket.path, "--write-once")
    bucket.put("g", b"once")
    with fails_with("AccessDenied"):
        bucket.put("g", b"twice")
    with fails_with("AccessDenied"):
        bucket.copy_object(Key="g", CopySource=f"{bucket.name}/f")
    assert bucket.get("g") == b"once"


def test_objects_inherit_the_owner_and_the_default_acl_of_their_directory(bucket):
    os.chown(bucket.path, 1000, 2000)
    bucket.put("plain/f")
    status = (bucket.path / "plain/f").stat()
    assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (1000, 2000, 0o644)
    subprocess.run(["setfacl", "--default", "--modify", "user:7:rwx,other::-", bucket.path], check=True)
    bucket.put("private/f")
    assert (bucket.path / "private/f").stat().st_mode & 0o777 == 0o660
    assert "system.posix_acl_access" in os.listxattr(bucket.path / "private/f")


def test_small_put_takes_one_log_entry(cluster, bucket):
    bucket.put("dir/first")
    entries = []
    for number in range(21):
        before = metric(cluster.metrics, "dfs_meta_applied_index")
        bucket.put(f"dir/{number // 2}", bytes(4096), Metadata={"a": "b"}, ContentType="a/b")
        entries.append(metric(cluster.metrics, "dfs_meta_applied_index") - before)
    # The leader also appends entries of its own.
    assert sorted(entries)[10] == 1, entries


def test_control_characters_break_no_listing(cluster, bucket):
    with fails_with("InvalidArgument"):
        bucket.put("a\x01")
    (bucket.path / "b\x01").touch()
    bucket.put("c")
    response = exchange(cluster.url, signed_head("GET", f"{cluster.url}/{bucket.name}", {}))
    assert response.startswith(b"HTTP/1.1 200 ") and b"<Key>c</Key>" in response


@pytest.mark.parametrize("method, query", [("PUT", "partNumber=1"), ("PUT", "unknown="), ("DELETE", "acl=")])
def test_unknown_subresource_changes_nothing(cluster, bucket, method, query):
    bucket.put("f", b"old")
    head = signed_head(method, f"{cluster.url}/{bucket.name}/f?{query}", {"Content-Length": "0"})
    assert exchange(cluster.url, head).startswith(b"HTTP/1.1 501 ")
    assert bucket.get("f") == b"old"


def test_resumed_download_starts_over_if_the_object_has_changed(cluster, bucket):
    etags = [bucket.put("f", body) for body in [b"old old", b"new new"]]
    for etag, body in zip(etags, [b"new new", b"new"]):
        head = signed_head("GET", f"{cluster.url}/{bucket.name}/f", {"Range": "bytes=4-", "If-Range": etag})
        assert exchange(cluster.url, head).endswith(b"\r\n\r\n" + body)
