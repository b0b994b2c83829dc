"""Listings, compared with a sorted map."""

import os

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

# Characters on both sides of the slash, some that need escaping, and one of several bytes.
NAMES = st.text("a0-.+ é", min_size=1, max_size=2).filter(lambda name: name not in (".", ".."))
KEYS = st.builds(lambda names, end: "/".join(names) + end, st.lists(NAMES, min_size=1, max_size=3), st.sampled_from(["", "", "/"]))
TEXT = st.text("a0-./+ é", max_size=4)


def model(keys, prefix, delimiter, marker):
    names = set()
    for key in keys:
        if key.startswith(prefix):
            head, found, _ = key[len(prefix) :].partition(delimiter) if delimiter else (key[len(prefix) :], "", "")
            names.add((prefix + head + found, bool(found)))
    return sorted(entry for entry in names if entry[0] > marker)


def listing(bucket, operation, size, **arguments):
    entries = []
    for page in bucket.client.get_paginator(operation).paginate(Bucket=bucket.name, MaxKeys=size, **arguments):
        objects = [(entry["Key"], False) for entry in page.get("Contents", [])]
        prefixes = [(entry["Prefix"], True) for entry in page.get("CommonPrefixes", [])]
        assert objects == sorted(objects) and prefixes == sorted(prefixes)
        assert len(objects + prefixes) == size or not page["IsTruncated"]
        entries += sorted(objects + prefixes)
    return entries


@settings(max_examples=40, deadline=None, database=None, suppress_health_check=list(HealthCheck))
@given(st.lists(KEYS, min_size=4, max_size=16), st.data())
def test_listings_equal_a_sorted_map(bucket, candidates, data):
    keys = {key for key in candidates if not any(other.startswith(key + "/") for other in candidates)}
    cuts = st.sampled_from(sorted({key[:length] for key in keys for length in range(len(key) + 1)}))
    try:
        for key in keys:
            bucket.put(key)
        for _ in range(4):
            prefix = data.draw(st.just("") | cuts | TEXT)
            marker = data.draw(st.just("") | cuts | TEXT)
            delimiter = data.draw(st.sampled_from(["", "/", "/", "-", "a/"]))
            size = data.draw(st.integers(1, 5))
            expected = model(keys, prefix, delimiter, marker)
            selection = {"Prefix": prefix, "Delimiter": delimiter}
            assert listing(bucket, "list_objects", size, Marker=marker, **selection) == expected
            assert listing(bucket, "list_objects_v2", size, StartAfter=marker, **selection) == expected
    finally:
        bucket.delete_objects(Delete={"Objects": [{"Key": key} for key in keys]})
    assert bucket.keys() == bucket.prefixes() == []


def test_only_regular_files_with_valid_names_are_objects(bucket):
    (bucket.path / "empty").mkdir()
    (bucket.path / "file").touch()
    (bucket.path / "link").symlink_to("file")
    os.mkfifo(bucket.path / "fifo")
    open(os.fsencode(bucket.path) + b"/\xff", "wb").close()
    bucket.upload_parts("upload", [b"part"])
    assert listing(bucket, "list_objects_v2", 1) == [("empty/", False), ("file", False)]
    assert listing(bucket, "list_objects_v2", 1, Delimiter="/") == [("empty/", True), ("file", False)]
    assert bucket.keys(Prefix=".s3") == bucket.keys(Prefix=".s3-uploads.0/") == []
    assert bucket.keys(StartAfter="a\0" + "x" * 2000) == ["empty/", "file"]


def test_pages_span_requests_to_the_leader(bucket):
    keys = sorted(f"{number % 3}-{number}" for number in range(1300))
    for key in keys:
        (bucket.path / key).touch()
    assert bucket.keys() == keys
    assert listing(bucket, "list_objects_v2", 2, Delimiter="-") == [("0-", True), ("1-", True), ("2-", True)]


def test_versions_and_owners_are_listed(bucket):
    for key in ["a", "b", "dir/c"]:
        bucket.put(key)
    os.chown(bucket.path / "b", 1000, 1000)
    pages = bucket.client.get_paginator("list_object_versions").paginate(Bucket=bucket.name, MaxKeys=1, Delimiter="/")
    result = pages.build_full_result()
    assert [(entry["Key"], entry["VersionId"], entry["IsLatest"]) for entry in result["Versions"]] == [("a", "null", True), ("b", "null", True)]
    assert result["CommonPrefixes"] == [{"Prefix": "dir/"}]
    for entries in [result["Versions"], bucket.list_objects()["Contents"], bucket.list_objects_v2(FetchOwner=True)["Contents"]]:
        assert entries[1]["Owner"]["ID"] == "1000"
