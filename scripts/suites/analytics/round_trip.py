"""Writes files with DuckDB, PyArrow and Polars through one mount, and verifies them through a read-only one.

Usage: round_trip.py WRITABLE_MOUNT READ_ONLY_MOUNT
"""

import os
import sys

import duckdb
import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pyarrow.parquet as pq

ROWS = 500_000
rw, ro = sys.argv[1:]


def expect(subject, actual, expected):
    if actual != expected:
        sys.exit(f"error: {subject}: expected {expected}, got {actual}")
    print(f"    {subject}: {actual}")


# DuckDB: one file, a directory of parts, a database file that is written in place, and spilling to the mount.
db = duckdb.connect(os.path.join(rw, "work.duckdb"))
db.execute(f"SET temp_directory = '{rw}/spill'")
db.execute(f"CREATE TABLE t AS SELECT i AS id, i % 100 AS part, hash(i) AS h, repeat('x', i % 20) AS s FROM range({ROWS}) r(i)")
totals = db.execute("SELECT count(*), sum(id), bit_xor(h) FROM t").fetchone()
db.execute(f"COPY t TO '{rw}/one.parquet' (FORMAT parquet)")
db.execute(f"COPY t TO '{rw}/parts' (FORMAT parquet, PARTITION_BY (part))")
db.execute("UPDATE t SET s = 'changed' WHERE part = 7")
db.close()
query = "SELECT count(*), sum(id), bit_xor(h) FROM read_parquet('{}')"
reader = duckdb.connect()
expect("DuckDB, one file", reader.execute(query.format(f"{ro}/one.parquet")).fetchone(), totals)
expect("DuckDB, parts", reader.execute(query.format(f"{ro}/parts/*/*.parquet")).fetchone(), totals)
again = duckdb.connect(os.path.join(ro, "work.duckdb"), read_only=True)
expect("DuckDB, its own file read-only", again.execute("SELECT count(*) FROM t WHERE s = 'changed'").fetchone(), (ROWS // 100,))
again.close()

# Arrow: a partitioned dataset, filters that read parts of files, and a file as a memory mapping.
table = pa.table({"id": pa.array(range(ROWS)), "part": pa.array([i % 10 for i in range(ROWS)])})
ds.write_dataset(table, f"{rw}/arrow", format="parquet", partitioning=["part"], max_rows_per_group=10_000, max_rows_per_file=100_000)
scanned = ds.dataset(f"{ro}/arrow", format="parquet", partitioning=["part"])
expect("Arrow, rows", scanned.count_rows(), ROWS)
found = scanned.to_table(filter=(pc.field("part") == 3) & (pc.field("id") > ROWS // 2), columns=["id"])
expect("Arrow, filtered", found.num_rows, len(range(ROWS)[ROWS // 2 + 3 :: 10]))
with pa.OSFile(f"{rw}/mapped.arrow", "wb") as sink, pa.ipc.new_file(sink, table.schema) as writer:
    writer.write_table(table)
with pa.memory_map(f"{ro}/mapped.arrow") as source:
    expect("Arrow, memory mapping", pc.sum(pa.ipc.open_file(source).read_all()["id"]).as_py(), ROWS * (ROWS - 1) // 2)
pq.write_table(table, f"{rw}/replaced.parquet")
pq.write_table(table.slice(0, 10), f"{rw}/replaced.parquet")
expect("Arrow, replaced", pq.read_table(f"{ro}/replaced.parquet").num_rows, 10)

# Polars: lazy scans of many files, and a result that is written as it is computed.
lazy = pl.scan_parquet(f"{ro}/parts/**/*.parquet", hive_partitioning=True)
expect("Polars, sum", lazy.select(pl.col("id").sum()).collect().item(), totals[1])
lazy.filter(pl.col("part") < 5).select("id").sink_parquet(f"{rw}/sunk.parquet")
expect("Polars, sunk", pl.scan_parquet(f"{ro}/sunk.parquet").select(pl.len()).collect().item(), ROWS // 20)
expect("Polars, CSV", (pl.DataFrame({"a": range(1000)}).write_csv(f"{rw}/a.csv"), pl.read_csv(f"{ro}/a.csv")["a"].sum())[1], 499_500)

for change in (lambda: open(f"{ro}/new", "w").close(), lambda: os.remove(f"{ro}/one.parquet")):
    try:
        change()
    except OSError as error:
        expect("a change through the read-only mount", error.errno, 30)
    else:
        sys.exit("the read-only mount was changed")
