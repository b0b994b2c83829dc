"""Random operations through S3 and through a mount, after each of which the two must agree."""

import os
import random
import stat
import subprocess
from contextlib import suppress

import pytest
from botocore.exceptions import ClientError

NAMES = ["a", "b", "a-"]
STRANGER = 4321
STEPS = 80


def entries_of(bucket):
    """Returns the keys of the files and of the directories on the mount, with their status."""
    entries = {}
    for path in bucket.path.rglob("*"):
        status = path.lstat()
        entries[str(path.relative_to(bucket.path)) + "/" * stat.S_ISDIR(status.st_mode)] = status
    return entries


def exposed_contents(bucket):
    """Returns the contents that a user without any privilege can read."""
    command = ["find", bucket.path, "-type", "f", "-readable", "-exec", "cat", "{}", "+"]
    output = subprocess.run(command, user=STRANGER, group=STRANGER, extra_groups=[], cwd="/", capture_output=True).stdout
    return set(output.splitlines(keepends=True))


class TwoDoors:
    """A bucket, and what must be true of it. Every content is unique."""

    def __init__(self, bucket, rng):
        self.bucket = bucket
        self.rng = rng
        self.contents = {}
        # The keys whose user metadata names their present content.
        self.described = set()
        # The directories that were made private, and that no mount has removed or opened since.
        self.private = set()

    def new_key(self):
        return "/".join(self.rng.choices(NAMES, k=self.rng.randint(1, 3)))

    def new_content(self):
        return f"{self.rng.getrandbits(64):x}\n".encode()

    def old_key(self):
        return self.rng.choice(sorted(self.contents) or ["a"])

    def directory(self):
        return self.rng.choice(sorted(key for key in entries_of(self.bucket) if key.endswith("/")) or ["a/"])

    def stored(self, key, content):
        self.contents[key] = content
        self.described.add(key)

    def s3_put(self):
        key, content = self.rng.choice([self.new_key(), self.old_key()]), self.new_content()
        metadata = {"content": content.decode().strip()}
        if self.rng.random() < 0.3:
            completion = self.bucket.upload_parts(key, [content], Metadata=metadata)
            try:
                self.bucket.complete_multipart_upload(**completion)
            except ClientError:
                self.bucket.abort_multipart_upload(Key=key, UploadId=completion["UploadId"])
                raise
        else:
            self.bucket.put(key, content, Metadata=metadata)
        self.stored(key, content)

    def s3_describe(self):
        key = self.old_key()
        metadata = {"content": self.contents.get(key, b"").decode().strip()}
        self.bucket.copy_object(Key=key, CopySource=f"{self.bucket.name}/{key}", MetadataDirective="REPLACE", Metadata=metadata)
        self.described.add(key)

    def s3_delete(self):
        key = self.rng.choice([self.old_key(), self.old_key(), self.directory()])
        self.bucket.delete_object(Key=key)
        self.contents.pop(key, None)
        assert not self.bucket.has(key)

    def s3_put_directory(self):
        key = self.new_key() + "/"
        self.bucket.put(key)
        assert self.bucket.has(key)

    def mount_write(self):
        key, content = self.rng.choice([self.new_key(), self.old_key()]), self.new_content()
        (self.bucket.path / key).parent.mkdir(parents=True, exist_ok=True)
        (self.bucket.path / key).write_bytes(content)
        self.contents[key] = content
        self.described.discard(key)

    def mount_mkdir(self):
        key = self.new_key()
        (self.bucket.path / key).mkdir(parents=True)
        assert self.bucket.has(key + "/")

    def mount_unlink(self):
        key = self.old_key()
        (self.bucket.path / key).unlink()
        del self.contents[key]

    def mount_restrict(self):
        key = self.rng.choice([self.old_key(), self.directory()])
        os.chmod(self.bucket.path / key, 0o700)
        if key.endswith("/") and (self.bucket.path / key).is_dir():
            self.private.add(key)

    def step(self):
        s3_steps = [self.s3_put] * 4 + [self.s3_delete] * 4 + [self.s3_describe, self.s3_put_directory]
        step = self.rng.choice([*s3_steps, self.mount_write, self.mount_write, self.mount_mkdir, self.mount_unlink, self.mount_restrict])
        exposed = exposed_contents(self.bucket)
        closed = {key for key, content in self.contents.items() if content not in exposed}
        with suppress(FileExistsError, FileNotFoundError, IsADirectoryError, NotADirectoryError):
            try:
                step()
            except ClientError as error:
                # A file is in the way of a directory or the reverse, or there is no object yet.
                assert error.response["Error"]["Code"] in ("InvalidRequest", "NoSuchKey"), error.response
        exposed = exposed_contents(self.bucket)
        for key, content in self.contents.items():
            is_closed = key in closed or any(key.startswith(directory) for directory in self.private)
            assert not (is_closed and content in exposed), f"{step.__name__} has exposed {key}"

    def check(self):
        bucket = self.bucket
        entries = entries_of(bucket)
        listed = bucket.keys(PaginationConfig={"PageSize": 3})
        assert [key for key in listed if not key.endswith("/")] == sorted(self.contents)
        assert sorted(key for key in entries if not key.endswith("/")) == sorted(self.contents)
        assert set(listed) <= set(entries) and listed == sorted(listed)
        etags = {entry["Key"]: entry["ETag"] for entry in bucket.list_objects_v2().get("Contents", [])}
        for key, content in self.contents.items():
            response = bucket.get_object(Key=key)
            assert response["Body"].read() == content == (bucket.path / key).read_bytes()
            assert response["ETag"] == etags[key] and response["ContentLength"] == len(content)
            assert response["Metadata"] == ({"content": content.decode().strip()} if key in self.described else {})
        directory = self.rng.choice(["", self.directory()])
        rests = [key[len(directory) :] for key in listed if key.startswith(directory)]
        assert bucket.prefixes(Prefix=directory) == sorted({directory + rest.split("/")[0] + "/" for rest in rests if "/" in rest})
        assert bucket.keys(Prefix=directory, Delimiter="/") == [directory + rest for rest in rests if "/" not in rest]
        # HEAD also finds a directory of a mount that is listed only as the prefix of its objects.
        if directory in listed or (directory and not rests):
            assert bucket.has(directory) == bool(rests)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 20))])
def test_both_doors_agree_and_no_step_widens_access(bucket, seed):
    doors = TwoDoors(bucket, random.Random(seed))
    for _ in range(STEPS):
        doors.step()
        doors.check()
