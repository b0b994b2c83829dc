"""Other clients than boto3."""

import os
import re
import subprocess
import sys
from pathlib import Path

import deltalake
import pyarrow
import pytest
from harness import MIB

DOCUMENT = Path(__file__).parents[3] / "docs/s3.md"

APPEND_TO_TABLE = """
import sys, deltalake, pyarrow
table, writer = sys.argv[1:]
retries = deltalake.CommitProperties(max_commit_retries=100)
for number in range(50):
    rows = pyarrow.table({"id": [f"{writer}-{number}"]})
    deltalake.write_deltalake(table, rows, mode="append", commit_properties=retries)
"""


def test_recipes(cluster, tmp_path):
    section = DOCUMENT.read_text().split("\n## Clients\n")[1].split("\n## ")[0]
    recipes = re.findall(r"```(sh|python)\n(.*?)```", section, re.DOTALL)
    assert len(recipes) == 7
    (tmp_path / "photos/2026 a+b").mkdir(parents=True)
    for name, size in [("2026 a+b/large.raw", 20 * MIB), ("small.jpg", 1000), ("empty", 0)]:
        (tmp_path / "photos" / name).write_bytes(os.urandom(size))
    for language, code in recipes:
        interpreter = ["bash", "-e", "-c"] if language == "sh" else [sys.executable, "-c"]
        subprocess.run([*interpreter, code], cwd=tmp_path, check=True)
    for copy in ["photos", "moved", "backup", "mirrored"]:
        subprocess.run(["diff", "--recursive", tmp_path / "photos", cluster.mount / "data" / copy], check=True)
    subprocess.run(["aws", "s3", "rb", "--force", "s3://data"], check=True)
    assert not (cluster.mount / "data").exists()


@pytest.mark.full
def test_aws_cli_and_mc_verify_checksums_of_large_objects(bucket, tmp_path):
    (tmp_path / "large").write_bytes(os.urandom(70 * MIB))
    script = f"""
        mc alias set dfs $AWS_ENDPOINT_URL $AWS_ACCESS_KEY_ID $AWS_SECRET_ACCESS_KEY --api s3v4
        mc cp --checksum crc32c large dfs/{bucket.name}/crc32c
        mc pipe --part-size 16MiB dfs/{bucket.name}/piped < large
        aws s3 cp --checksum-algorithm SHA256 large s3://{bucket.name}/sha256
        aws s3 cp s3://{bucket.name}/sha256 s3://{bucket.name}/copy
        for key in crc32c piped sha256 copy; do aws s3 cp --checksum-mode ENABLED s3://{bucket.name}/$key - | cmp - large; done
    """
    subprocess.run(["bash", "-e", "-o", "pipefail", "-c", script], cwd=tmp_path, check=True)
    assert bucket.head_object(Key="sha256", ChecksumMode="ENABLED")["ChecksumSHA256"].endswith("-9")


@pytest.mark.full
def test_two_delta_lake_writers_lose_no_commit(cluster, bucket, start_gateway):
    table = f"s3://{bucket.name}/table"
    deltalake.write_deltalake(table, pyarrow.table({"id": ["first"]}))
    writers = [
        subprocess.Popen([sys.executable, "-c", APPEND_TO_TABLE, table, name], env={**os.environ, "AWS_ENDPOINT_URL": url})
        for name, url in [("a", cluster.url), ("b", start_gateway().url)]
    ]
    assert [writer.wait() for writer in writers] == [0, 0]
    result = deltalake.DeltaTable(bucket.path / "table")
    expected = ["first", *(f"{name}-{number}" for name in "ab" for number in range(50))]
    assert result.version() == 100 and sorted(result.to_pyarrow_table()["id"].to_pylist()) == sorted(expected)


@pytest.mark.full
def test_conformance_tests_of_object_store_pass(bucket):
    subprocess.run([os.environ["OBJECT_STORE_TESTS"]], env={**os.environ, "AWS_BUCKET": bucket.name}, check=True)
