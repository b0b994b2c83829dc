#!/usr/bin/env bash
# Runs GlusterFS from Debian's packages for comparison: one replicated volume of three bricks with default options, and
# one FUSE mount. close() does not wait for the disks.
#
#   scripts/bench/systems/glusterfs.sh install | version | start DIR | remount DIR | stop DIR
. "$(dirname "$0")/peer.sh"

install_peer() { have glusterd && have glusterfs || install_servers glusterfs-server glusterfs-client; }

print_version() { glusterfs --version; }

admin() { inside gluster --mode=script --glusterd-sock="$dir/run/glusterd.socket" --log-file="$dir/cli.log" "$@"; }

bricks_online() { [ "$(admin volume status bench detail | grep -c '^Online *: Y')" = 3 ]; }

start_servers() {
    mkdir -p "$dir"/{state,logs,run/gluster} /var/log/glusterfs
    # glusterd and its bricks use fixed paths. A mount namespace keeps them apart from the machine's own installation.
    # shellcheck disable=SC2016 # expanded by the inner shell
    spawn glusterd unshare --mount sh -ec '
        mount --bind "$1/state" /var/lib/glusterd
        mount --bind "$1/logs" /var/log/glusterfs
        mount --bind "$1/run" /run
        exec glusterd --no-daemon --log-file=/dev/stderr' sh "$dir"
    wait_for glusterd test -S "$dir/run/glusterd.socket"
    wait_for glusterd admin pool list
    # Without `force`, replicas on the same host are rejected.
    admin volume create bench replica 3 "$address:$dir"/brick{1,2,3} force >/dev/null
    admin volume start bench >/dev/null
    wait_for "the bricks" bricks_online
}

mount_client() { inside glusterfs --volfile-server="$address" --volfile-id=bench --log-file="$dir/mount.log" "$dir/mnt"; }

run_verb
