# shellcheck shell=bash
# Shared by the peer scripts. To be sourced with their arguments: install | version | start DIR | remount DIR | stop DIR.
#
# Every process of a peer runs in a network namespace that has only a loopback device. Therefore ports never conflict,
# nothing reaches the network, and the namespace identifies the processes to stop. MooseFS and GlusterFS also reject
# addresses in 127.0.0.0/8.
#
# A peer script defines install_peer, print_version, start_servers and mount_client, and then calls run_verb. All state
# is below DIR, and the mount point is DIR/mnt. With BENCH_S3=1, serve_s3 takes the place of mount_client.
. "$(dirname "${BASH_SOURCE[0]}")/../../lib/common.sh"

verb=${1:-}
[ "$verb" = install ] || [ "$verb" = version ] || [ $# = 2 ] || [ "$verb:$#" = mount:3 ] ||
    die "usage: $0 install | version | start DIR | remount DIR | mount DIR MOUNT_POINT | stop DIR"
dir=$(realpath -m "${2:-.}")
# Where the verb `mount` adds a client. Only MooseFS supports that.
further_mount=${3:-}
namespace=dfs-peer-$(cksum <<<"$dir" | cut -d ' ' -f 1)
# The first address in the namespace.
address=10.201.0.1
# The S3 access key, in the format that Garage requires.
access_key_id=GK000000000000000000000001
secret_access_key=$(printf '%064d' 1)

[ "$(id -u)" = 0 ] || die "network namespaces and mounts of a peer need root"

# Runs a command in the namespace with a timeout. Enters only the network namespace, so that mounts are visible outside.
inside() { timeout -k 5 60 nsenter --net="/run/netns/$namespace" "$@"; }

# spawn NAME COMMAND...: starts a process in the namespace, with its output in DIR/NAME.log.
spawn() {
    local log=$dir/$1.log
    shift
    setsid --fork nsenter --net="/run/netns/$namespace" "$@" >>"$log" 2>&1 </dev/null
}

# wait_for DESCRIPTION COMMAND...: repeats the command until it succeeds, for at most 90 s.
wait_for() {
    local description=$1 deadline=$((SECONDS + 90))
    shift
    until "$@" >/dev/null 2>&1; do
        if [ $SECONDS -ge $deadline ]; then
            tail -n 5 "$dir"/*.log >&2
            die "timed out waiting for $description"
        fi
        sleep 0.1
    done
}

listens() { [ -n "$(inside ss -Hltn "sport = $1")" ]; }

# publish_s3 PORT: writes DIR/s3.env, which tells scripts/bench/s3.sh how to reach the peer.
publish_s3() {
    cat >"$dir/s3.env" <<VARIABLES
export AWS_ENDPOINT_URL=http://$address:$1 AWS_REGION=us-east-1
export AWS_ACCESS_KEY_ID=$access_key_id AWS_SECRET_ACCESS_KEY=$secret_access_key
client_prefix=(nsenter --net=/run/netns/$namespace)
VARIABLES
}

# Whether no process in the namespace has the mount point as an argument.
client_exited() {
    local pid
    for pid in $(ip netns pids "$namespace"); do
        ! grep -qsF "$dir/mnt" "/proc/$pid/cmdline" || return 1
    done
}

# Kills the processes in the namespace. Succeeds if there were none.
kill_processes() {
    local pids
    mapfile -t pids < <(ip netns pids "$namespace")
    [ ${#pids[@]} = 0 ] || { kill -KILL "${pids[@]}"; return 1; }
}

mount_and_wait() {
    mount_client
    wait_for "the mount at $dir/mnt" is_mounted "$dir/mnt"
}

run_verb() {
    case $verb in
    install)
        need_pkg ip iproute2
        install_peer
        ;;
    version) print_version | grep -Eo '[0-9]+(\.[0-9]+)+' | sed -n 1p ;;
    start)
        need_pkg ip iproute2
        install_peer
        mkdir -p "$dir/mnt"
        ip netns add "$namespace"
        inside ip link set lo up
        inside ip address add "$address/24" dev lo
        start_servers
        if [ -n "${BENCH_S3:-}" ]; then serve_s3; else mount_and_wait; fi
        ;;
    remount)
        timeout -k 5 60 umount "$dir/mnt"
        wait_for "the client to exit" client_exited
        mount_and_wait
        ;;
    mount)
        mount_client "$further_mount"
        wait_for "the mount at $further_mount" is_mounted "$further_mount"
        ;;
    stop)
        # The data is never used again, so there is no graceful shutdown, which could hang.
        [ ! -e "/run/netns/$namespace" ] || wait_for "the processes to exit" kill_processes
        ! is_mounted "$dir/mnt" || umount --lazy --no-canonicalize "$dir/mnt"
        [ ! -e "/run/netns/$namespace" ] || ip netns delete "$namespace"
        ;;
    *) die "unknown verb $verb; expected install, version, start, remount, mount or stop" ;;
    esac
}
