"""Checks that a cold scan of two Parquet columns fetches little more from the storage nodes than DuckDB reads.

Usage: projection.py WRITABLE_MOUNT NEW_MOUNT METRICS_ADDRESS. NEW_MOUNT has the options direct_io and short_circuit=off,
and has read nothing.
"""

import re
import shutil
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

import duckdb

MAX_AMPLIFICATION = 1.3
QUERY = "SELECT sum(quantity), max(price) FROM read_parquet(?)"


def bytes_read():
    """Bytes that all threads of this process have received from read and pread."""
    return int(re.search(r"^rchar: (\d+)", Path("/proc/self/io").read_text(), re.MULTILINE)[1])


def bytes_fetched(address):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{address}/metrics", timeout=10) as response:
        metrics = response.read().decode()
    sample = re.search(r"^dfs_mount_storage_bytes_total(?:\{.*\})? (\S+)", metrics, re.MULTILINE)
    if not sample:
        sys.exit(f"error: {address} does not export dfs_mount_storage_bytes_total")
    return float(sample[1])


def main():
    writable, cold, address = sys.argv[1:]
    with tempfile.NamedTemporaryFile(suffix=".parquet") as local:
        duckdb.sql(f"""
            COPY (SELECT i AS id, hash(i, 1) AS customer, hash(i, 2) % 50 AS quantity, md5(i::VARCHAR) AS reference,
                         hash(i, 3) % 10000000 / 100 AS price, hash(i, 4) AS product
                  FROM range(1000000) AS t(i))
            TO '{local.name}'""")
        # This also imports the modules that DuckDB loads on demand, which would count as bytes read.
        expected = duckdb.connect().execute(QUERY, [local.name]).fetchall()
        shutil.copyfile(local.name, f"{writable}/wide.parquet")
    path = Path(cold, "wide.parquet")

    connection = duckdb.connect()
    fetched_before = bytes_fetched(address)
    read_before = bytes_read()
    result = connection.execute(QUERY, [str(path)]).fetchall()
    read = bytes_read() - read_before
    # Read-ahead that is still in flight counts too.
    time.sleep(0.5)
    fetched = bytes_fetched(address) - fetched_before

    size = path.stat().st_size
    print(f"    file: {size:,} B, read by DuckDB: {read:,} B, fetched: {fetched:,.0f} B ({fetched / read:.2f} times)")
    if result != expected:
        sys.exit(f"error: expected {expected}, got {result}")
    if read > size / 2 or fetched < read / 2:
        sys.exit("error: the scan was not a cold scan of a small part of the file")
    if fetched > MAX_AMPLIFICATION * read:
        sys.exit(f"error: the mount fetched more than {MAX_AMPLIFICATION} times the bytes that DuckDB read")


if __name__ == "__main__":
    main()
