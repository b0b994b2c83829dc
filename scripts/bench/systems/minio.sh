#!/usr/bin/env bash
# Runs MinIO for comparison: one server with four drives, of which two hold parity. Only for the S3 benchmark.
#
#   scripts/bench/systems/minio.sh install | version | start DIR | stop DIR
. "$(dirname "$0")/peer.sh"

PATH=$PATH:$TARGET/minio-server/bin

install_peer() {
    need_pkg curl curl
    need_conda_package minio minio-server
}

print_version() { minio --version | tr - .; }

start_servers() {
    # MINIO_CI_CD allows drives on the root file system.
    spawn minio env MINIO_CI_CD=1 MINIO_BROWSER=off MINIO_UPDATE=off \
        MINIO_ROOT_USER=$access_key_id MINIO_ROOT_PASSWORD="$secret_access_key" \
        minio server --address "$address:9000" --certs-dir "$dir/certs" "$dir/drive{1...4}"
}

serve_s3() {
    wait_for "the server" inside curl --fail --noproxy '*' "http://$address:9000/minio/health/cluster"
    publish_s3 9000
}

run_verb
