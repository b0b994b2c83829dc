"""Lifecycle rules, and the expiry policies and subvolumes behind them."""

import json
import os
import subprocess
from email.utils import formatdate

from harness import PART, dfsctl, fails_with


def rule(name, prefix, days, **fields):
    return {"ID": name, "Filter": {"Prefix": prefix}, "Status": "Enabled", "Expiration": {"Days": days}, **fields}


def put_rules(bucket, *rules):
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": list(rules)})


def rules_of(bucket):
    return bucket.get_bucket_lifecycle_configuration()["Rules"]


def is_subvolume(bucket, path):
    return bucket.has_path(f"{path}/.snapshot")


def test_lifecycle_rules_round_trip_and_replace_each_other(bucket):
    with fails_with("NoSuchLifecycleConfiguration"):
        rules_of(bucket)
    legacy = {"ID": "legacy", "Prefix": "a/b/", "Status": "Enabled", "Expiration": {"Days": 2}}
    rules = [rule("all", "", 90), legacy, rule("off", "off/", 1, Status="Disabled"), rule("x", "a/", 7), rule("y", "a/", 3)]
    put_rules(bucket, *rules)
    assert rules_of(bucket) == rules and bucket.keys() == bucket.prefixes() == []
    assert is_subvolume(bucket, "a") and is_subvolume(bucket, "a/b") and not bucket.has_path("off")
    bucket.complete_multipart_upload(**bucket.upload_parts("a/b/f", [bytes(PART), b"end"]))

    put_rules(bucket, legacy)
    assert rules_of(bucket) == [legacy] and not is_subvolume(bucket, "a")
    bucket.delete_bucket_lifecycle()
    with fails_with("NoSuchLifecycleConfiguration"):
        rules_of(bucket)
    assert not is_subvolume(bucket, "a/b") and bucket.keys() == ["a/b/f"]


def test_responses_say_when_an_object_expires(bucket):
    put_rules(bucket, rule("all", "", 90), rule("scratch files", "tmp/", 3))

    def expected(key, rule_id, days):
        date = formatdate(int((bucket.path / key).stat().st_ctime) + days * 86400, usegmt=True)
        return f'expiry-date="{date}", rule-id="{rule_id}"'

    assert bucket.put_object(Key="tmp/new/f", Body=b"x")["Expiration"] == expected("tmp/new/f", "scratch+files", 3)
    for read in [bucket.head_object, bucket.get_object]:
        assert read(Key="tmp/new/f")["Expiration"] == expected("tmp/new/f", "scratch+files", 3)
    assert bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/tmp/new/f")["Expiration"] == expected("copy", "all", 90)
    assert bucket.complete_multipart_upload(**bucket.upload_parts("parts", [b"x"]))["Expiration"] == expected("parts", "all", 90)

    # The header follows the policy that is in effect, whatever the rules say.
    dfsctl("policy", "set", bucket.path / "tmp", "--expire-after", "10d")
    assert bucket.head_object(Key="tmp/new/f")["Expiration"] == expected("tmp/new/f", "dfs-policy", 10)
    dfsctl("policy", "set", bucket.path / "tmp", "--expire-after", "off")
    assert "Expiration" not in bucket.head_object(Key="tmp/new/f")


def test_refused_lifecycle_rules_change_nothing(cluster, bucket):
    kept = rule("kept", "kept/", 1)
    put_rules(bucket, kept)
    bucket.put("linked/f")
    os.link(bucket.path / "linked/f", bucket.path / "file")
    for code, refused in [
        ("NotImplemented", rule("r", "log", 1)),
        ("NotImplemented", rule("r", "", 1, Filter={"Tag": {"Key": "k", "Value": "v"}})),
        ("NotImplemented", rule("r", "", 1, Filter={"And": {"Prefix": "a/", "ObjectSizeGreaterThan": 1}})),
        ("NotImplemented", rule("r", "", 1, Expiration={"Date": "2040-01-01"})),
        ("NotImplemented", rule("r", "", 9, Transitions=[{"Days": 1, "StorageClass": "GLACIER"}])),
        ("NotImplemented", rule("r", "", 1, AbortIncompleteMultipartUpload={"DaysAfterInitiation": 1})),
        ("InvalidArgument", rule("r", "", 0)),
        ("InvalidArgument", rule("r", "../", 1)),
        ("InvalidArgument", rule("r", "file/", 1)),
        ("InvalidArgument", rule("new", "", 1)),
        ("InvalidRequest", rule("r", "linked/", 1)),
    ]:
        with fails_with(code):
            put_rules(bucket, rule("new", "new/", 1), refused)
    for number, options in enumerate([["--ro"], ["--uid", "1001"], ["--path", f"/{bucket.name}/kept"]]):
        key = cluster.create_key("--name", f"lifecycle-{number}", *options)
        with fails_with("AccessDenied"):
            bucket.through(cluster.client(key=key)).delete_bucket_lifecycle()
    assert rules_of(bucket) == [kept] and not is_subvolume(bucket, "new") and not is_subvolume(bucket, "linked")


def test_lifecycle_rules_follow_administrators_and_renames(bucket):
    put_rules(bucket, *(rule(name, f"{name}/", 1) for name in ["cleared", "overridden", "renamed"]))
    dfsctl("policy", "remove", bucket.path / "cleared", "--expire-after")
    dfsctl("policy", "set", bucket.path / "overridden", "--expire-after", "off")
    (bucket.path / "renamed").rename(bucket.path / "moved")
    assert [found["Filter"] for found in rules_of(bucket)] == [{"Prefix": "moved/"}]
    for prefix in ["overridden/", "overridden/inner/"]:
        (bucket.path / prefix).mkdir(exist_ok=True)
        with fails_with("AccessDenied"):
            put_rules(bucket, rule("again", prefix, 1))
    bucket.delete_bucket_lifecycle()
    assert [is_subvolume(bucket, name) for name in ["cleared", "overridden", "moved"]] == [False, True, False]


def test_exemption_suspends_earlier_rules_below_it(bucket):
    put_rules(bucket, rule("logs", "logs/", 1))
    dfsctl("policy", "set", bucket.path, "--expire-after", "off")
    assert "Expiration" not in bucket.put_object(Key="logs/f", Body=b"x")
    with fails_with("NoSuchLifecycleConfiguration"):
        rules_of(bucket)
    dfsctl("policy", "remove", bucket.path, "--expire-after")
    assert rules_of(bucket) == [rule("logs", "logs/", 1)]


def test_failed_delete_bucket_keeps_the_rules(bucket):
    rules = [rule("all", "", 30), rule("logs", "logs/", 1)]
    put_rules(bucket, *rules)
    dfsctl("policy", "set", bucket.path / "logs", "--trash-retention", "7d", "--yes")
    with fails_with("AccessDenied"):
        bucket.delete_bucket()
    assert rules_of(bucket) == rules


def test_rules_end_with_their_bucket_or_not_at_all(cluster, bucket):
    rules = [rule("inner", "a/b/c/", 1), rule("outer", "a/", 2), rule("other", "d/e/", 3)]
    put_rules(bucket, *rules)
    # This key may remove everything but the bucket itself.
    key = cluster.create_key("--name", "whole-bucket", "--path", f"/{bucket.name}")
    with fails_with("AccessDenied"):
        bucket.through(cluster.client(key=key)).delete_bucket()
    assert rules_of(bucket) == rules
    # A file that a mount is creating is not listed yet.
    with open(bucket.path / "d/e/new", "wb"), fails_with("BucketNotEmpty"):
        bucket.delete_bucket()
    assert rules_of(bucket) == rules
    (bucket.path / "d/e/new").unlink()
    bucket.delete_bucket()
    assert not bucket.path.exists()


def test_aws_cli_and_mc_manage_lifecycle_rules_and_delete_their_bucket(bucket):
    configuration = json.dumps({"Rules": [rule("all", "", 30)]})
    script = f"""
        aws s3api put-bucket-lifecycle-configuration --bucket {bucket.name} --lifecycle-configuration '{configuration}'
        mc alias set dfs $AWS_ENDPOINT_URL $AWS_ACCESS_KEY_ID $AWS_SECRET_ACCESS_KEY --api s3v4
        mc ilm rule add --prefix logs/ --expire-days 7 dfs/{bucket.name}
        mc ilm rule ls dfs/{bucket.name}
    """
    subprocess.run(["bash", "-e", "-c", script], check=True)
    assert [found["Expiration"]["Days"] for found in rules_of(bucket)] == [30, 7]
    bucket.put("logs/f")
    with fails_with("BucketNotEmpty"):
        bucket.delete_bucket()
    assert len(rules_of(bucket)) == 2
    subprocess.run(["aws", "s3", "rb", "--force", f"s3://{bucket.name}"], check=True)
    assert not bucket.path.exists()
