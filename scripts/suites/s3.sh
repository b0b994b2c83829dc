#!/usr/bin/env bash
# Tests the S3 gateway with real clients on a new cluster on this machine, including the recipes in docs/s3.md.
#
#   scripts/suites/s3.sh [--full] [PYTEST_ARGUMENT...]     for example `-k multipart`
#
# --full runs the slow tests instead: among them the conformance tests of the crate object_store, an upload of 10,000
# parts, and one of 5 GiB, which needs 16 GiB in TMPDIR.
. "$(dirname "$0")/../lib/common.sh"

need can_mount
need_toolchain
need_pkg rclone rclone
need_pkg openssl openssl
need_pkg setfacl acl
# Version 2 of the AWS CLI is not on PyPI. The copies below target/ come first, because Debian has older or other
# programs with these names.
need_conda_package "$TARGET/awscli/bin/aws" awscli
need_conda_package "$TARGET/minio-client/bin/mc" minio-client
PATH=$TARGET/awscli/bin:$TARGET/minio-client/bin:$PATH
need_analytics_tools
need_python_packages pytest==9.0.1 pytest-timeout==2.4.0 hypothesis==6.148.7 boto3==1.42.4 deltalake==1.2.1
build_programs --quiet --locked

markers="not full"
if [ "${1:-}" = --full ]; then
    shift
    markers=full
    cargo build --quiet --locked --manifest-path tests/object-store/Cargo.toml --target-dir "$TARGET/object-store"
    export OBJECT_STORE_TESTS=$TARGET/object-store/debug/dfs-object-store-tests
fi

export PATH=$BIN:$PATH PYTHONDONTWRITEBYTECODE=1 HYPOTHESIS_STORAGE_DIRECTORY=$TARGET/hypothesis
exec "$PYTHON" -m pytest --quiet -p no:cacheprovider --timeout 600 --tb=short -o markers=full -m "$markers" scripts/suites/s3 "$@"
