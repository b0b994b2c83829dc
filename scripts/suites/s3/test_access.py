"""Access keys, signatures and HTTPS."""

import json
import os
import subprocess
import urllib.request

import boto3
import pytest
from harness import (
    MIB,
    PART,
    dfsctl,
    exchange,
    fails_with,
    free_address,
    metric,
    permissions_of,
    signed_head,
    status_of,
    wait_until,
)


def test_requests_need_a_valid_signature(cluster, bucket):
    bucket.put("f", b"secret")
    key = cluster.create_key("--name", "leaked")
    assert status_of(f"{cluster.url}/{bucket.name}/f") == status_of(cluster.url) == 403
    with fails_with("SignatureDoesNotMatch"):
        bucket.through(cluster.client(key={**key, "secret_access_key": "0" * 40})).get("f")
    with fails_with("InvalidAccessKeyId"):
        bucket.through(cluster.client(key={**key, "access_key_id": "DFS" + "0" * 32})).get("f")

    holder = bucket.through(cluster.client(key=key))
    url = holder.client.generate_presigned_url("get_object", {"Bucket": bucket.name, "Key": "f"})
    assert holder.get("f") == b"secret" and status_of(url) == 200
    listed = dfsctl("s3", "key", "list")
    assert key["access_key_id"] in listed and key["secret_access_key"] not in listed
    dfsctl("s3", "key", "remove", "leaked")
    with fails_with("InvalidAccessKeyId"):
        holder.get("f")
    assert status_of(url) == 403 and key["access_key_id"] not in dfsctl("s3", "key", "list")
    assert key["access_key_id"] in dfsctl("events")


@pytest.mark.parametrize("content_type", ["multipart/form-data; boundary=b", "MultiPart/Form-Data;boundary=b"])
def test_form_upload_is_refused_before_its_body_is_read(cluster, bucket, content_type):
    # The body is never sent, so a gateway that began to parse the form would not respond.
    head = f"POST /{bucket.name} HTTP/1.1\r\nHost: localhost\r\nContent-Type: {content_type}\r\nContent-Length: 1000000\r\n\r\n"
    response = exchange(cluster.url, head.encode())
    assert response.startswith(b"HTTP/1.1 501 ") and b"form uploads" in response


def test_presigned_put_cannot_be_turned_into_a_copy(bucket):
    bucket.put("secret", b"secret")
    url = bucket.client.generate_presigned_url("put_object", {"Bucket": bucket.name, "Key": "upload"})
    assert status_of(url, "PUT", b"", {"x-amz-copy-source": f"{bucket.name}/secret"}) == 403
    assert status_of(url + "&x-id=CopyObject", "PUT", b"") == 403
    assert status_of(url, "PUT", b"data") == 200 and bucket.get("upload") == b"data"


def test_nothing_leaves_the_subtree_of_a_key(cluster, s3, bucket):
    for key in ["secret", "team-b/secret", "team/own"]:
        bucket.put(key, b"data")
    (bucket.path / "team/file-link").symlink_to("../secret")
    (bucket.path / "team/dir-link").symlink_to("../team-b")
    team = bucket.through(cluster.client(key=cluster.create_key("--name", "team", "--path", f"/{bucket.name}/team")))

    for key, code in [
        ("secret", "AccessDenied"),
        ("missing", "AccessDenied"),
        ("team-b/secret", "AccessDenied"),
        ("team/../secret", "InvalidArgument"),
        ("team/file-link", "NoSuchKey"),
        ("team/dir-link/secret", "NoSuchKey"),
    ]:
        with fails_with(code):
            team.get(key)
        with fails_with(code):
            team.copy_object(Key="team/stolen", CopySource=f"{bucket.name}/{key}")
    for key, code in [("secret", "AccessDenied"), ("team/../secret", "InvalidArgument"), ("team/dir-link/secret", "InvalidRequest")]:
        with fails_with(code):
            team.put(key, b"changed")
    with fails_with("AccessDenied"):
        team.delete_object(Key="secret")
    with fails_with("AccessDenied"):
        team.keys(Prefix="team-b/")
    with fails_with("AccessDenied"):
        team.client.create_bucket(Bucket="another")
    assert team.keys() == ["team/own"] and team.keys(Prefix="team/../") == team.keys(Prefix="team/dir-link/") == []
    assert team.list_objects_v2(Delimiter="/")["CommonPrefixes"] == [{"Prefix": "team/"}]
    assert [entry["Name"] for entry in team.client.list_buckets()["Buckets"]] == [bucket.name]

    team.put("team/file-link", b"replaces the link")
    team.complete_multipart_upload(**team.upload_parts("team/large", [bytes(PART), b"x"]))
    assert bucket.get("secret") == bucket.get("team-b/secret") == b"data"
    audit_log = (cluster.directory / "cluster/log/meta-1.log").read_text().splitlines()
    assert any("denied" in line and "client team" in line for line in audit_log)


def test_read_only_key_changes_nothing(cluster, bucket):
    bucket.put("dir/f", b"data")
    reader = bucket.through(cluster.client(key=cluster.create_key("--ro")))
    for request in [
        lambda: reader.put("dir/f", bytes(2 * MIB)),
        lambda: reader.put("new/"),
        lambda: reader.delete_object(Key="dir/f"),
        lambda: reader.copy_object(Key="g", CopySource=f"{bucket.name}/dir/f"),
        lambda: reader.create_multipart_upload(Key="g"),
        lambda: reader.delete_object_tagging(Key="dir/f"),
    ]:
        with fails_with("AccessDenied"):
            request()
    assert reader.get("dir/f") == b"data" and bucket.tree() == ["dir", "dir/f"]


def test_key_with_a_user_has_its_permissions(cluster, bucket):
    for key in ["private", "public", "closed/f"]:
        bucket.put(key, b"data")
    (bucket.path / "private").chmod(0o600)
    (bucket.path / "closed").chmod(0o711)
    bucket.path.chmod(0o1777)
    user = bucket.through(cluster.client(key=cluster.create_key("--uid", "1000")))
    for request in [
        lambda: user.get("private"),
        lambda: user.copy_object(Key="stolen", CopySource=f"{bucket.name}/private"),
        lambda: user.put("public"),
        lambda: user.put("closed/g"),
        lambda: user.keys(Prefix="closed/"),
    ]:
        with fails_with("AccessDenied"):
            request()
    user.complete_multipart_upload(**user.upload_parts("own/f", [bytes(PART), b"x"]))
    user.put("own/f", b"again")
    assert (bucket.path / "own/f").stat().st_uid == 1000
    user.delete_object(Key="own/f")
    (bucket.path / "other").mkdir(0o700)
    (bucket.path / "other/f").touch()
    assert user.keys() == ["private", "public"]


def test_overwrite_needs_write_permission_and_keeps_the_owner(cluster, bucket):
    shared = bucket.path / "shared"
    shared.mkdir()
    subprocess.run(["setfacl", "--modify", "group:2000:rwx,default:user:7:rw", shared], check=True)
    colleague = bucket.through(cluster.client(key=cluster.create_key("--uid", "1002", "--gid", "2000")))
    for name, group in [("writable", 2000), ("foreign", 3000)]:
        (shared / name).write_bytes(b"old")
        os.chown(shared / name, 1001, group)
        subprocess.run(["setfacl", "--set", "user::rw,group::rw,other::-", shared / name], check=True)
    expected = permissions_of(shared / "writable")
    colleague.put("shared/writable", b"new", Metadata={"a": "b"})
    assert permissions_of(shared / "writable") == expected and bucket.get("shared/writable") == b"new"
    with fails_with("AccessDenied"):
        colleague.put("shared/foreign", b"new")
    assert bucket.get("shared/foreign") == b"old"


def test_default_presigned_urls_of_boto3_work_for_their_request_only(cluster, bucket):
    def presign(operation, **parameters):
        return boto3.client("s3").generate_presigned_url(operation, {"Bucket": bucket.name, "Key": "f", **parameters})

    url = presign("put_object", ContentType="a/b", Metadata={"run": "7"})
    headers = {"Content-Type": "a/b", "x-amz-meta-run": "7"}
    assert "AWSAccessKeyId=" in url and status_of(url, "PUT", b"data", headers) == 200
    assert urllib.request.urlopen(presign("get_object")).read() == b"data"
    tags = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
    assert status_of(url + "&tagging&tagging", "PUT", tags, headers) == 400
    assert status_of(url, "PUT", b"", {**headers, "x-amz-copy-source": f"{bucket.name}/f"}) == 403
    status_of(url + "&x-id=PutObjectTagging", "PUT", tags, headers)
    assert bucket.get_object_tagging(Key="f")["TagSet"] == []


def test_only_listed_origins_may_use_the_gateway_from_a_browser(cluster, bucket, start_gateway):
    gateway = start_gateway("--cors-origin", "https://app.example,https://other.example")
    url = cluster.client(gateway.url).generate_presigned_url("put_object", {"Bucket": bucket.name, "Key": "f"})
    asking = {"Access-Control-Request-Method": "PUT", "Access-Control-Request-Headers": "content-type"}
    assert status_of(url, "OPTIONS", headers={"Origin": "https://evil.example", **asking}) == 403
    for method, body, headers in [("OPTIONS", None, asking), ("PUT", b"data", {})]:
        request = urllib.request.Request(url, body, {"Origin": "https://app.example", **headers}, method=method)
        with urllib.request.urlopen(request) as response:
            assert response.headers["Access-Control-Allow-Origin"] == "https://app.example"
            assert response.headers["Access-Control-Allow-Headers"] == headers.get("Access-Control-Request-Headers")
    assert bucket.get("f") == b"data"


def test_gateway_credential_reaches_no_file(cluster, bucket):
    credentials = cluster.directory / "cluster/credentials/s3.pem"
    for command in [["ls", "/"], ["s3", "key", "create"]]:
        result = subprocess.run(["dfsctl", "--credentials", credentials, *command], capture_output=True, text=True)
        assert result.returncode != 0 and "may not call" in result.stderr


@pytest.mark.parametrize("issuer", ["cluster", "operator"])
def test_https(cluster, bucket, start_gateway, tmp_path, issuer):
    host = free_address().split(":")[0]
    authority = tmp_path / "authority.pem"
    if issuer == "cluster":
        authority.write_text(dfsctl("ca", "status", "--pem"))
        gateway = start_gateway("--tls-name", f"s3.example.net,{host}")
    else:
        key = tmp_path / "key.pem"
        names = ["-subj", "/CN=gateway", "-addext", f"subjectAltName=IP:{host}"]
        subprocess.run(["openssl", "req", "-x509", "-noenc", "-keyout", key, "-out", authority, *names], check=True)
        gateway = start_gateway("--tls-cert", authority, "--tls-key", key)
    secure = bucket.through(cluster.client(gateway.url, verify=str(authority)))
    # Over HTTPS, boto3 sends the body in chunks with a checksum trailer.
    for size, algorithm in [(0, "CRC32"), (100, "SHA1"), (3 * MIB + 1, "SHA256")]:
        data = os.urandom(size)
        secure.put("f", data, ChecksumAlgorithm=algorithm)
        response = secure.get_object(Key="f")
        assert f"Checksum{algorithm}" in response and "ContentEncoding" not in response
        assert response["Body"].read() == data == (bucket.path / "f").read_bytes()
    secure.complete_multipart_upload(**secure.upload_parts("f", [bytes(PART), b"x"], ChecksumAlgorithm="CRC32"))
    assert (bucket.path / "f").read_bytes() == bytes(PART) + b"x"


def test_plain_http_needs_loopback_or_an_option(cluster):
    result = subprocess.run(["dfs-s3", "--listen", "0.0.0.0:4090"], capture_output=True, text=True)
    assert result.returncode == 2 and "--allow-http" in result.stderr


def test_virtual_hosts_metrics_and_shutdown(bucket, start_gateway):
    bucket.put("dir/f", b"data")
    address = free_address()
    gateway = start_gateway("--domain", "s3.example.net", "--metrics-listen", address)
    head = signed_head("GET", f"{gateway.url}/dir/f", {"Host": f"{bucket.name}.s3.example.net"})
    assert exchange(gateway.url, head).endswith(b"\r\n\r\ndata")
    wait_until(lambda: status_of(f"http://{address}/readyz") == 200)
    assert metric(address, 'dfs_s3_requests_total{operation="GetObject",status="200"}') == 1

    def has_session():
        return f"dfs-s3 at {gateway.address}" in json.dumps(json.loads(dfsctl("clients", "--json")))

    assert has_session()
    gateway.process.terminate()
    assert gateway.process.wait() == 0 and not has_session()


def test_private_file_stays_private(bucket):
    bucket.put("f", b"secret")
    os.chown(bucket.path / "f", 1001, 1002)
    for acl in ["u::rwx,g::rw,o::-", "u::rw,u:1003:r,g::-,o::-"]:
        subprocess.run(["setfacl", "--set", acl, bucket.path / "f"], check=True)
        expected = permissions_of(bucket.path / "f")
        bucket.copy_object(Key="f", CopySource=f"{bucket.name}/f", MetadataDirective="REPLACE")
        bucket.put("f", b"newer")
        bucket.complete_multipart_upload(**bucket.upload_parts("f", [b"newest"]))
        assert permissions_of(bucket.path / "f") == expected
    bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/f")
    upload = {"Key": "joined", "UploadId": bucket.create_multipart_upload(Key="joined")["UploadId"]}
    copied = bucket.upload_part_copy(**upload, PartNumber=1, CopySource=f"{bucket.name}/f")["CopyPartResult"]
    bucket.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": copied["ETag"]}]})
    assert [(bucket.path / name).stat().st_mode & 0o777 for name in ["copy", "joined"]] == [0o600, 0o600]


def test_copy_is_not_open_to_a_user_whom_its_source_excludes(bucket):
    for key in ["closed/f", "denied"]:
        bucket.put(key, b"secret")
    (bucket.path / "closed").chmod(0o700)
    subprocess.run(["setfacl", "--modify", "user:1003:-", bucket.path / "denied"], check=True)
    for source, copy, mode in [("closed/f", "open/f", 0o600), ("denied", "copy", 0o600), ("closed/f", "closed/g", 0o644)]:
        bucket.copy_object(Key=copy, CopySource=f"{bucket.name}/{source}")
        assert (bucket.path / copy).stat().st_mode & 0o777 == mode, copy
