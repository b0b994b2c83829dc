#!/usr/bin/env bash
# Runs SeaweedFS for comparison: one master, three volume servers, a filer, three replicas, and one mount without a
# disk cache. close() does not wait for the disks.
#
#   scripts/bench/systems/seaweedfs.sh install | version | start DIR | remount DIR | stop DIR
#
# Uses `weed` from PATH. Debian has no package, so otherwise conda-forge's is installed below target/ with micromamba.
. "$(dirname "$0")/peer.sh"

PATH=$PATH:$TARGET/seaweedfs/bin
# Two more copies on other servers of the same rack.
replication=002

install_peer() {
    need_pkg curl curl
    need_conda_package weed seaweedfs
}

print_version() { weed version 2>&1; }

start_servers() {
    mkdir "$dir"/{master,filer,volume{1,2,3}}
    spawn master weed master -ip="$address" -mdir="$dir/master" -peers=none -telemetry=false \
        -defaultReplication=$replication -volumeSizeLimitMB=1024
    wait_for "the master" listens 9333
    local i
    for i in 1 2 3; do
        spawn volume$i weed volume -ip="$address" -port=808$i -master="$address:9333" -dir="$dir/volume$i" -max=32
    done
    # Writes can fail while a new master creates its first volumes on demand.
    wait_for "the volumes" create_volumes
    spawn filer weed filer -ip="$address" -master="$address:9333" -defaultStoreDir="$dir/filer" \
        -defaultReplicaPlacement=$replication
    # The gRPC port is the HTTP port plus 10,000.
    wait_for "the filer" listens 18888
}

create_volumes() { inside curl --fail --noproxy '*' "http://$address:9333/vol/grow?count=3&replication=$replication"; }

mount_client() {
    spawn mount weed mount -filer="$address:8888" -dir="$dir/mnt" -replication=$replication \
        -cacheDir="$dir/cache" -cacheCapacityMB=0
}

# Writes over S3 wait for the disks of the volume servers. The filer's store has no such option.
enable_fsync() {
    inside weed shell -master="$address:9333" <<<"fs.configure -locationPrefix=/buckets/ -fsync -apply" | grep '"fsync": *true'
}

serve_s3() {
    wait_for "the filer's configuration" enable_fsync
    spawn s3 env AWS_ACCESS_KEY_ID=$access_key_id AWS_SECRET_ACCESS_KEY="$secret_access_key" \
        weed s3 -ip.bind="$address" -filer="$address:8888"
    wait_for "the gateway" listens 8333
    publish_s3 8333
}

run_verb
