#!/usr/bin/env bash
# Runs Garage for comparison: three nodes and three replicas, with data and metadata synced. Only for the S3 benchmark.
#
#   scripts/bench/systems/garage.sh install | version | start DIR | stop DIR
. "$(dirname "$0")/peer.sh"

PATH=$PATH:$TARGET/garage/bin

install_peer() { need_conda_package garage garage; }

# The program does not know its version.
print_version() { basename "$TARGET"/garage/conda-meta/garage-*; }

# on NODE ARGUMENT...: runs an administrative command.
on() { inside garage --config "$dir/node$1.toml" "${@:2}" 2>>"$dir/admin.log"; }

start_servers() {
    local i node
    for i in 1 2 3; do
        cat >"$dir/node$i.toml" <<CONFIG
metadata_dir = "$dir/node$i/meta"
data_dir = "$dir/node$i/data"
replication_factor = 3
metadata_fsync = true
data_fsync = true
compression_level = "none"
rpc_bind_addr = "$address:391$i"
rpc_public_addr = "$address:391$i"
rpc_secret = "$secret_access_key"

[s3_api]
s3_region = "us-east-1"
api_bind_addr = "$address:390$i"
CONFIG
        spawn node$i env RUST_LOG=warn garage --config "$dir/node$i.toml" server
        wait_for "node $i" listens 390$i
        node=$(on $i node id --quiet)
        [ $i = 1 ] || on 1 node connect "$node" >/dev/null
        wait_for "node $i to connect" on 1 layout assign --zone zone$i --capacity 100G "${node%@*}"
    done
    on 1 layout apply --version 1 >/dev/null
}

serve_s3() {
    wait_for "the access key" on 1 key import --yes $access_key_id "$secret_access_key"
    on 1 key allow --create-bucket $access_key_id >/dev/null
    publish_s3 3901
}

run_verb
