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
    assert len(recipes) == 6
    (tmp_path / "photos/2026 a+b").mkdir(parents=True)
    for name, size in [("2026 a+b/large.raw", 20 * MIB), ("small.jpg", 1000), ("empty", 0)]:
        (tmp_path / "photos" / name).write_bytes(os.urandom(size))
    for language, code in recipes:
        interpreter = ["bash", "-e", "-c"] if language == "sh" else [sys.executable, "-c"]
        subprocess.run([*interpreter, code], cwd=tmp_path, check=True)
    for copy in ["photos", "backup"]:
        subprocess.run(["diff", "--recursive", tmp_path / "photos", cluster.mount / "data" / copy], check=True)
    subprocess.run(["aws", "s3", "rb", "--force", "s3://data"], check=True)
    assert not (cluster.mount / "data").exists()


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
