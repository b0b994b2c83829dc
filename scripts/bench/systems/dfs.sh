#!/usr/bin/env bash
# Runs dfs for scripts/bench.sh, with the interface of the peer scripts: three storage nodes, three replicas, and one
# mount at DIR/mnt.
#
#   scripts/bench/systems/dfs.sh version | start DIR | remount DIR [MOUNT_OPTION] | mount DIR MOUNT_POINT | stop DIR
#
# The last component of DIR selects the configuration:
#
#   dfs-deployed      three metadata nodes, encryption, and reads over TCP, as on a client that is not a storage node
#   dfs-remote        like the peers: one metadata node, no data encryption, and reads over TCP
#   dfs-behind        dfs-remote with write_behind
#   dfs-default       one metadata node, encryption, and short-circuit reads
#
#   BENCH_SERVERS=N   number of storage nodes (default 3)
#   BENCH_REPAIR=1    declare a storage node dead after five seconds
#   BENCH_S3=1        start an S3 gateway in place of the mount
. "$(dirname "$0")/../../lib/common.sh"

verb=${1:?expected version, start, remount, mount or stop}
if [ "$verb" = version ]; then
    git describe --always --dirty 2>/dev/null || "$BIN/dfsctl" --version | cut -d ' ' -f 2
    exit
fi

dir=$(realpath -m "${2:?expected a directory}")
metas=1
case ${dir##*/} in
dfs-default) encryption=on options=rw ;;
dfs-remote) encryption=off options=short_circuit=off ;;
dfs-behind) encryption=off options=short_circuit=off,write_behind ;;
dfs-deployed) encryption=on options=short_circuit=off metas=3 ;;
*) die "the name of $dir must be dfs-default, dfs-remote, dfs-behind or dfs-deployed" ;;
esac

mount_client() {
    # shellcheck source=/dev/null # written by dfsctl
    . "$dir/cluster/env"
    "$BIN/mount.dfs" "${2:-$dir/mnt}" -o "$1"
}

case $verb in
start)
    mkdir -p "$dir/mnt"
    extra=()
    [ -z "${BENCH_S3:-}" ] || extra+=(--s3)
    [ -z "${BENCH_REPAIR:-}" ] || extra+=(--heartbeat-interval 1s --suspect-timeout 2s --dead-timeout 5s)
    "$BIN/dfsctl" dev up --no-console -m $metas -s "${BENCH_SERVERS:-3}" --dir "$dir/cluster" --data-encryption $encryption \
        "${extra[@]}" >/dev/null
    if [ -n "${BENCH_S3:-}" ]; then cp "$dir/cluster/env" "$dir/s3.env"; else mount_client $options; fi
    ;;
remount)
    # A plain umount would not wait for logged changes.
    sync "$dir/mnt"
    umount "$dir/mnt"
    mount_client "$options${3:+,$3}"
    ;;
mount) mount_client $options "${3:?expected a mount point}" ;;
stop)
    ! is_mounted "$dir/mnt" || umount --lazy --no-canonicalize "$dir/mnt"
    "$BIN/dfsctl" dev down --dir "$dir/cluster" >/dev/null
    ;;
*) die "unknown verb $verb; expected version, start, remount, mount or stop" ;;
esac
