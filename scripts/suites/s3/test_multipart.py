"""Multipart uploads and copies."""

import base64
import hashlib
import os
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import PART, dfsctl, explain, fails_with, wait_until


def test_any_gateway_continues_an_upload(cluster, bucket, start_gateway):
    other = bucket.through(cluster.client(start_gateway().url))
    bodies = [os.urandom(PART + 1), os.urandom(PART), b"end"]
    completion = bucket.upload_parts("dir/f", [bodies[0], b"replaced", bodies[2]], Metadata={"a": "b"}, ContentType="a/b")
    upload = {"Key": "dir/f", "UploadId": completion["UploadId"]}
    parts = completion["MultipartUpload"]["Parts"]
    parts[1]["ETag"] = other.upload_part(**upload, PartNumber=2, Body=bodies[1])["ETag"]
    other.upload_part(**upload, PartNumber=9, Body=b"unused")
    pages = other.client.get_paginator("list_parts").paginate(Bucket=bucket.name, MaxParts=3, **upload)
    assert [(part["PartNumber"], part["Size"]) for page in pages for part in page["Parts"]] == [(1, PART + 1), (2, PART), (3, 3), (9, 6)]
    assert bucket.keys() == []

    digests = b"".join(hashlib.md5(body).digest() for body in bodies)
    etag = f'"{hashlib.md5(digests).hexdigest()}-3"'
    assert other.complete_multipart_upload(**completion, IfNoneMatch="*")["ETag"] == etag
    # A client that has lost the response sends the request again.
    assert bucket.complete_multipart_upload(**completion, IfNoneMatch="*")["ETag"] == etag
    assert (bucket.path / "dir/f").read_bytes() == b"".join(bodies) and bucket.tree() == ["dir", "dir/f"]
    second = bucket.get_object(Key="dir/f", PartNumber=2)
    assert (second["PartsCount"], second["ETag"], second["Metadata"], second["ContentType"]) == (3, etag, {"a": "b"}, "a/b")
    assert second["Body"].read() == bodies[1]
    with fails_with("InvalidPartNumber"):
        bucket.get("dir/f", PartNumber=4)


def test_copies_and_completion_need_no_storage_node(cluster, bucket):
    data = os.urandom(PART + 100)
    bucket.put("source", data)
    source = f"{bucket.name}/source"
    completion = bucket.upload_parts("joined", [data])
    upload = {"Key": "joined", "UploadId": completion["UploadId"]}
    with cluster.storage_paused():
        bucket.copy_object(Key="copy", CopySource=source)
        copied = bucket.upload_part_copy(**upload, PartNumber=2, CopySource=source, CopySourceRange="bytes=10-19")
        completion["MultipartUpload"]["Parts"].append({"PartNumber": 2, "ETag": copied["CopyPartResult"]["ETag"]})
        bucket.complete_multipart_upload(**completion)
    with fails_with("PreconditionFailed"):
        bucket.copy_object(Key="copy", CopySource=source, CopySourceIfMatch='"0"')
    bucket.put("source", b"changed")
    assert bucket.get("copy") == data and bucket.get("joined") == data + data[10:20]


def test_invalid_completions_keep_the_upload_and_the_old_object(bucket):
    bucket.put("f", b"old")
    completion = bucket.upload_parts("f", [b"small", b"last"])
    upload = {"Key": "f", "UploadId": completion["UploadId"]}
    first, last = completion["MultipartUpload"]["Parts"]
    for code, parts, condition in [
        ("EntityTooSmall", [first, last], {}),
        ("InvalidPartOrder", [last, first], {}),
        ("InvalidPart", [{**last, "ETag": first["ETag"]}], {}),
        ("InvalidPart", [{**last, "PartNumber": 3}], {}),
        ("PreconditionFailed", [last], {"IfNoneMatch": "*"}),
        ("InvalidPart", [{**last, "ChecksumCRC32": "AAAAAA=="}], {}),
        ("InvalidPart", [{**last, "ChecksumSHA256": "A" * 43 + "="}], {}),
        ("BadDigest", [last], {"ChecksumCRC32": "AAAAAA=="}),
    ]:
        with fails_with(code):
            bucket.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}, **condition)
    for wrong in [{"Key": "g"}, {"UploadId": "../../f"}]:
        with fails_with("NoSuchUpload"):
            bucket.upload_part(**{**upload, **wrong}, PartNumber=1, Body=b"x")
    bucket.abort_multipart_upload(**upload)
    with fails_with("NoSuchUpload"):
        bucket.complete_multipart_upload(**completion)
    assert bucket.get("f") == b"old" and bucket.tree() == ["f"]


@pytest.mark.parametrize("algorithm, checksum_type", [("SHA256", "COMPOSITE"), ("CRC32", "COMPOSITE"), ("CRC32", "FULL_OBJECT")])
def test_object_gets_a_checksum_over_all_parts(bucket, algorithm, checksum_type):
    def digest(data):
        return hashlib.sha256(data).digest() if algorithm == "SHA256" else zlib.crc32(data).to_bytes(4, "big")

    bodies = [os.urandom(PART), b"end"]
    bucket.put("source", b"the end")
    created = bucket.create_multipart_upload(Key="f", ChecksumAlgorithm=algorithm, ChecksumType=checksum_type)
    upload = {"Key": "f", "UploadId": created["UploadId"]}
    bucket.upload_part(**upload, PartNumber=1, Body=bodies[0], ChecksumAlgorithm=algorithm)
    bucket.upload_part_copy(**upload, PartNumber=2, CopySource=f"{bucket.name}/source", CopySourceRange="bytes=4-6")
    field = f"Checksum{algorithm}"
    parts = [{name: part[name] for name in ["PartNumber", "ETag", field]} for part in bucket.list_parts(**upload)["Parts"]]
    if checksum_type == "COMPOSITE":
        expected = base64.b64encode(digest(b"".join(map(digest, bodies)))).decode() + "-2"
    else:
        expected = base64.b64encode(digest(b"".join(bodies))).decode()
    assert bucket.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})[field] == expected
    head = bucket.head_object(Key="f", ChecksumMode="ENABLED")
    assert (head[field], head["ChecksumType"]) == (expected, checksum_type) and bucket.get("f") == b"".join(bodies)
    attributes = bucket.get_object_attributes(Key="f", ObjectAttributes=["Checksum", "ObjectParts", "ObjectSize"])
    assert (attributes["Checksum"][field], attributes["ObjectSize"]) == (expected, PART + 3) and "ETag" not in attributes
    assert [part["Size"] for part in attributes["ObjectParts"]["Parts"]] == [PART, 3]

    sent = [part[field] for part in parts]
    assert [part[field] for part in attributes["ObjectParts"]["Parts"]] == sent
    for read in [bucket.head_object, bucket.get_object]:
        assert [read(Key="f", PartNumber=number, ChecksumMode="ENABLED")[field] for number in [1, 2]] == sent
    with (bucket.path / "f").open("r+b") as file:
        file.write(b"changed")
    assert field not in bucket.head_object(Key="f", PartNumber=1, ChecksumMode="ENABLED")


@pytest.mark.parametrize("key_options", [[], ["--uid", "1000"]])
def test_parts_follow_the_policy_and_the_quota_of_their_directory(cluster, bucket, key_options):
    own = bucket.path / "scratch/own"
    own.mkdir(parents=True)
    os.chown(own, 1000, 1000)
    bucket.path.chmod(0o1777)
    dfsctl("policy", "set", own.parent, "--replicas", "1", "--trash-retention", "0", "--yes")
    dfsctl("quota", "set", own.parent, "--bytes", "8M")
    user = bucket.through(cluster.client(key=cluster.create_key(*key_options)))
    completion = user.upload_parts("scratch/own/f", [os.urandom(PART)])
    assert [upload["UploadId"] for upload in user.list_multipart_uploads()["Uploads"]] == [completion["UploadId"]]
    with fails_with("QuotaExceeded"):
        user.upload_part(Key="scratch/own/f", UploadId=completion["UploadId"], PartNumber=2, Body=bytes(PART))
    user.complete_multipart_upload(**completion)
    assert bucket.tree() == ["scratch", "scratch/own", "scratch/own/f"]
    layout = explain(own / "f")["layout"]
    assert {len(extent["nodes"]) for extent in layout} == {1}
    assert "00001" not in dfsctl("trash", "list", "--prefix", f"/{bucket.name}/")


def test_copies_and_uploads_follow_the_policy_of_their_destination(bucket):
    for name, replicas in [("single", 1), ("double", 2)]:
        (bucket.path / name).mkdir()
        dfsctl("policy", "set", bucket.path / name, "--replicas", replicas, "--yes")
    body = os.urandom(PART)
    for source, destination in [("single", "double"), ("double", "single")]:
        bucket.put(f"{source}/source", body)
        copy_source = f"{bucket.name}/{source}/source"
        bucket.copy_object(Key=f"{destination}/copy", CopySource=copy_source)
        completion = bucket.upload_parts(f"{destination}/joined", [body])
        upload = {name: completion[name] for name in ["Key", "UploadId"]}
        copied = bucket.upload_part_copy(**upload, PartNumber=2, CopySource=copy_source)
        completion["MultipartUpload"]["Parts"].append({"PartNumber": 2, "ETag": copied["CopyPartResult"]["ETag"]})
        bucket.complete_multipart_upload(**completion)
    # The parts of this upload are written before its directory gets a policy.
    (bucket.path / "late").mkdir()
    completion = bucket.upload_parts("late/joined", [body, body])
    dfsctl("policy", "set", bucket.path / "late", "--replicas", 1, "--yes")
    bucket.complete_multipart_upload(**completion)

    # It also waits for the deletion of excess replicas.
    dfsctl("wait", "encoded", "--timeout", "90s")
    for name, replicas in [("single", 1), ("double", 2), ("late", 1)]:
        for key in bucket.keys(Prefix=f"{name}/"):
            explanation = explain(bucket.path / key)
            assert {len(extent["nodes"]) for extent in explanation["layout"]} == {replicas}, key
            assert explanation["off_policy_bytes"] == 0, key
            assert bucket.get(key) == (2 * body if key.endswith("joined") else body), key
    assert len(bucket.keys()) == 7


def test_uploads_are_listed_by_key_and_age(bucket):
    started = [(key, bucket.create_multipart_upload(Key=key)["UploadId"]) for key in ["b", "a/1", "b", "a/2", "c"]]
    paginator = bucket.client.get_paginator("list_multipart_uploads")
    pages = paginator.paginate(Bucket=bucket.name, MaxUploads=1)
    listed = [(upload["Key"], upload["UploadId"]) for page in pages for upload in page["Uploads"]]
    assert listed == sorted(started, key=lambda upload: upload[0])
    result = paginator.paginate(Bucket=bucket.name, MaxUploads=1, Delimiter="/").build_full_result()
    assert result["CommonPrefixes"] == [{"Prefix": "a/"}] and len(result["Uploads"]) == 3


def test_parts_count_against_the_quota_once(bucket):
    dfsctl("quota", "set", bucket.path, "--bytes", "12M")
    dfsctl("policy", "set", bucket.path, "--write-once")
    bodies = [os.urandom(PART), os.urandom(PART)]
    completion = bucket.upload_parts("f", bodies)
    upload = {"Key": "f", "UploadId": completion["UploadId"]}
    with fails_with("QuotaExceeded"):
        bucket.upload_part(**upload, PartNumber=3, Body=bytes(PART))
    for _ in range(2):
        bucket.upload_part(**upload, PartNumber=3, Body=b"again")
    bucket.complete_multipart_upload(**completion)
    assert bucket.get("f") == b"".join(bodies) and bucket.tree() == ["f"]


def test_abandoned_uploads_expire(bucket, start_gateway):
    bucket.upload_parts("abandoned", [b"x"])
    [directory] = bucket.path.glob(".s3-uploads.0/*")
    os.utime(directory, (0, directory.stat().st_mtime - 8 * 86400))
    active = bucket.upload_parts("active", [b"x"])
    start_gateway()
    wait_until(lambda: not directory.exists())
    bucket.complete_multipart_upload(**active)


def test_parts_that_remain_of_an_ended_upload_expire(bucket, start_gateway):
    bucket.upload_parts("f", [b"x"])
    [directory] = bucket.path.glob(".s3-uploads.0/*")
    (directory / "upload").unlink()
    os.utime(directory, (0, 0))
    start_gateway()
    wait_until(lambda: not directory.exists())


def test_uploads_of_earlier_releases_leave_nothing_behind(bucket, start_gateway):
    """Releases up to 0.3.0 did not mark the directory of an upload."""
    completed, aborted, abandoned = (bucket.upload_parts(key, [b"x", b"unused"]) for key in "abc")
    area = bucket.path / ".s3-uploads.0"
    for directory in area.iterdir():
        os.removexattr(directory, "user.s3.multipart-directory")
    completed["MultipartUpload"]["Parts"].pop()
    bucket.complete_multipart_upload(**completed)
    bucket.abort_multipart_upload(Key="b", UploadId=aborted["UploadId"])
    assert os.listdir(area) == [abandoned["UploadId"]]
    os.utime(area / abandoned["UploadId"], (0, 0))
    start_gateway()
    wait_until(lambda: not area.exists())
    assert bucket.tree() == ["a"]


def test_abort_and_completion_never_both_succeed(bucket):
    with ThreadPoolExecutor(2) as pool:
        for number in range(20):
            key = str(number)
            completion = bucket.upload_parts(key, [b"x"])
            completed = pool.submit(bucket.complete_multipart_upload, **completion)
            aborted = pool.submit(bucket.abort_multipart_upload, Key=key, UploadId=completion["UploadId"])
            is_completed, is_aborted = completed.exception() is None, aborted.exception() is None
            assert is_completed != is_aborted and is_completed == (bucket.path / key).exists()


def test_upload_survives_a_failed_completion(bucket):
    dfsctl("quota", "set", bucket.path, "--bytes", "12K")
    completion = bucket.upload_parts("a", [bytes(8192)])
    bucket.put("a", b"old")
    with fails_with("PreconditionFailed"):
        bucket.complete_multipart_upload(**completion, IfNoneMatch="*")
    bucket.complete_multipart_upload(**completion)
    assert bucket.get("a") == bytes(8192) and bucket.tree() == ["a"]


def test_upload_survives_a_completion_above_the_quota(bucket):
    (bucket.path / "small").mkdir()
    kept, aborted = (bucket.upload_parts(f"small/{name}", [bytes(8192)]) for name in "ab")
    dfsctl("quota", "set", bucket.path / "small", "--bytes", "4K")
    for completion in [kept, aborted]:
        with fails_with("QuotaExceeded"):
            bucket.complete_multipart_upload(**completion)
    bucket.abort_multipart_upload(Key="small/b", UploadId=aborted["UploadId"])
    dfsctl("quota", "set", bucket.path / "small", "--bytes", "1M")
    bucket.complete_multipart_upload(**kept)
    assert bucket.keys() == ["small/a"]


def test_concurrent_completions_of_one_upload_all_succeed(bucket):
    with ThreadPoolExecutor(4) as pool:
        for key in "abcde":
            completion = bucket.upload_parts(key, [b"x"])
            results = pool.map(lambda same: bucket.complete_multipart_upload(**same), [completion] * 4)
            assert len({result["ETag"] for result in results}) == 1 and bucket.get(key) == b"x"


@pytest.mark.full
def test_upload_of_10000_parts_completes_at_a_full_quota(bucket):
    count = 10_000
    data = os.urandom(PART)
    bucket.put("source", data)
    dfsctl("quota", "set", bucket.path, "--bytes", str((count + 2) * PART))
    upload = {"Key": "f", "UploadId": bucket.create_multipart_upload(Key="f")["UploadId"]}

    def copy_part(number):
        copied = bucket.upload_part_copy(**upload, PartNumber=number, CopySource=f"{bucket.name}/source")
        return {"PartNumber": number, "ETag": copied["CopyPartResult"]["ETag"]}

    with ThreadPoolExecutor(8) as pool:
        parts = list(pool.map(copy_part, range(1, count + 1)))
    bucket.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    assert bucket.tree() == ["f", "source"]
    assert bucket.get_object(Key="f", PartNumber=count)["Body"].read() == data
