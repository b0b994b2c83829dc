"""Directories as objects and as prefixes, and their removal from the tree."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import connect, permissions_of, signed_head, wait_until


@pytest.fixture
def prompt(cluster, bucket, start_gateway):
    """The bucket through a gateway that removes an empty directory after a second."""
    return bucket.through(cluster.client(start_gateway("--upload-expiry", "1s").url))


def wait_for_removals(prompt):
    """Returns once the gateway has dealt with all directories that were emptied before."""
    # It goes through the directories in descending order.
    prompt.put("0/f")
    prompt.delete_object(Key="0/f")
    wait_until(lambda: not prompt.has_path("0"))


def test_empty_directory_of_a_mount_is_an_object(bucket):
    (bucket.path / "tree/empty").mkdir(parents=True)
    assert bucket.keys() == bucket.keys(Prefix="tree/empty/", Delimiter="/") == ["tree/empty/"]
    assert bucket.has("tree/empty/") and bucket.prefixes() == ["tree/"]
    bucket.delete_object(Key="tree/empty/")
    assert bucket.keys() == bucket.prefixes() == [] and not bucket.has("tree/") and bucket.tree() == ["tree"]
    bucket.put("tree", b"takes the name")
    assert (bucket.path / "tree").read_bytes() == b"takes the name"


def test_directories_leave_s3_at_once_and_the_tree_later(bucket, prompt):
    (bucket.path / "shell").mkdir()
    prompt.put("marker/")
    keys = ["shell/a/f", "marker/a/f", "implied/a/b/f", "implied/g"]
    for key in keys:
        prompt.put(key)
    assert bucket.keys() == sorted([*keys, "marker/"])
    result = prompt.delete_objects(Delete={"Objects": [{"Key": key} for key in [*keys, "missing", "../x"]]})
    assert len(result["Deleted"]) == 5 and [error["Key"] for error in result["Errors"]] == ["../x"]
    assert bucket.keys() == bucket.prefixes() == ["marker/"]

    prompt.put("marker/f")
    prompt.delete_object(Key="marker/")
    assert bucket.keys() == ["marker/f"]
    prompt.delete_object(Key="marker/f")
    wait_for_removals(prompt)
    assert bucket.tree() == ["shell"]


@pytest.mark.parametrize("change", ["chmod 700", "chown 1001", "setfacl -m u:1002:-", "dfsctl quota set --inodes 9"])
@pytest.mark.parametrize("origin", ["put", "marker", "mount"])
def test_directory_keeps_its_settings_whatever_is_deleted(bucket, prompt, origin, change):
    path = bucket.path / "private"
    if origin == "mount":
        path.mkdir()
    for key in ["private/"] * (origin == "marker") + ["private/plain/a"]:
        prompt.put(key)
    subprocess.run([*change.split(), path], check=True)
    expected = (path.stat().st_ino, permissions_of(path))
    for key in ["private/", "private/plain/a", "private/plain/", "private/"]:
        prompt.delete_object(Key=key)
    assert bucket.prefixes() == []
    wait_for_removals(prompt)
    prompt.put("private/b")
    assert (path.stat().st_ino, permissions_of(path)) == expected


def test_directories_with_an_inherited_acl_are_removed(bucket, prompt):
    subprocess.run(["setfacl", "-d", "-m", "u:1002:rwx", bucket.path], check=True)
    prompt.put("a/b/c")
    prompt.delete_object(Key="a/b/c")
    wait_for_removals(prompt)
    assert bucket.tree() == []


def test_directory_of_a_key_outlives_its_last_object(cluster, bucket, prompt):
    prompt.put("team/a")
    tenant = bucket.through(cluster.client(key=cluster.create_key("--path", f"/{bucket.name}/team")))
    prompt.delete_object(Key="team/a")
    wait_for_removals(prompt)
    tenant.put("team/b")


@pytest.mark.parametrize("kind", ["mount", "bind"])
def test_mounted_directory_outlives_its_last_object(bucket, prompt, tmp_path, kind):
    prompt.put("inbox/1")
    command = ["mount.dfs", f"dfs:/{bucket.name}/inbox"] if kind == "mount" else ["mount", "--bind", bucket.path / "inbox"]
    subprocess.run([*command, tmp_path], check=True)
    try:
        assert os.listdir(tmp_path) == ["1"]
        prompt.delete_object(Key="inbox/1")
        wait_for_removals(prompt)
        prompt.put("inbox/2")
        assert os.listdir(tmp_path) == ["2"]
    finally:
        subprocess.run(["umount", tmp_path], check=True)


def test_removals_lose_no_concurrent_put(bucket):
    def churn(writer):
        for _ in range(40):
            key = "a/b/0/" if writer == 0 else f"a/b/0/{writer}"
            body = b"" if writer == 0 else os.urandom(10)
            bucket.put(key, body)
            assert bucket.get(key) == body
            bucket.delete_object(Key=key)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(churn, range(3)))
    assert bucket.keys() == bucket.prefixes() == []


def test_put_creates_directories_that_vanish_during_its_upload(cluster, bucket):
    bucket.put("a/b/old")
    url = f"{cluster.url}/{bucket.name}/a/b/new"
    with connect(url) as connection:
        connection.sendall(signed_head("PUT", url, {"Content-Length": "3", "Expect": "100-continue"}))
        response = connection.makefile("rb")
        assert b" 100 " in response.readline()
        subprocess.run(["rm", "-r", bucket.path / "a"], check=True)
        connection.sendall(b"new")
        assert b" 200 " in response.read()
    assert bucket.get("a/b/new") == b"new"
