#!/usr/bin/env bash
# Runs MooseFS from Debian's packages for comparison: one master, three chunk servers, three replicas, one mount.
#
#   scripts/bench/systems/moosefs.sh install | version | start DIR | remount DIR | mount DIR MOUNT_POINT | stop DIR
#
# It is configured to come as close to the guarantees of dfs as it can: chunk servers sync (HDD_FSYNC_BEFORE_CLOSE), and
# so does the master (CHANGELOG_SAVE_MODE = 2). Neither is the default. A close still returns before the disks have synced.
#
#   BENCH_SERVERS=N   number of chunk servers (default 3)
#   BENCH_SYNC=no     use Debian's default configuration, without the two syncs
#   BENCH_REPAIR=1    repair as fast as possible: no delay after the start, many concurrent transfers, and servers that
#                     hang time out after two seconds
. "$(dirname "$0")/peer.sh"

master=$address
servers=${BENCH_SERVERS:-3}
sync=${BENCH_SYNC:-yes}

install_peer() {
    have mfsmaster && have mfschunkserver && have mfsmount && have mfscli ||
        install_servers moosefs-master moosefs-chunkserver moosefs-client moosefs-cli
}

write_config() {
    local i host
    mkdir -p "$dir"/{etc,master,mnt}
    printf 'MFSM NEW' >"$dir/master/metadata.mfs"
    printf '* / rw,alldirs,admin,maproot=0:0\n' >"$dir/etc/exports"
    : >"$dir/etc/topology"
    printf '%s\n' "DATA_PATH = $dir/master" "EXPORTS_FILENAME = $dir/etc/exports" "TOPOLOGY_FILENAME = $dir/etc/topology" \
        "MATOML_LISTEN_HOST = $master" "MATOCS_LISTEN_HOST = $master" "MATOCL_LISTEN_HOST = $master" \
        "CHANGELOG_SAVE_MODE = $([ "$sync" = no ] && echo 0 || echo 2)" >"$dir/etc/master.cfg"
    [ -z "${BENCH_REPAIR:-}" ] || printf '%s\n' "REPLICATIONS_DELAY_INIT = 0" "CHUNKS_LOOP_MIN_TIME = 1" \
        "CHUNKS_LOOP_MAX_CPS = 10000000" "CHUNKS_WRITE_REP_LIMIT = 20,20,20,20" "CHUNKS_READ_REP_LIMIT = 20,20,20,20" \
        "MATOCS_TIMEOUT = 2" >>"$dir/etc/master.cfg"
    for i in $(seq "$servers"); do
        host=10.201.0.$((i + 1))
        mkdir -p "$dir/server$i"/{var,chunks}
        printf '%s\n' "$dir/server$i/chunks" >"$dir/etc/disks$i"
        printf '%s\n' "DATA_PATH = $dir/server$i/var" "HDD_CONF_FILENAME = $dir/etc/disks$i" "BIND_HOST = $host" \
            "CSSERV_LISTEN_HOST = $host" "MASTER_HOST = $master" "HDD_FSYNC_BEFORE_CLOSE = $([ "$sync" = no ] && echo 0 || echo 1)" >"$dir/etc/server$i.cfg"
    done
    chown -R mfs:mfs "$dir"/{etc,master,server*}
    # The servers run as user mfs, who must be able to enter this directory.
    local above=$dir
    while [ "$above" != / ]; do chmod o+x "$above" && above=$(dirname "$above"); done
}

print_version() { mfsmaster -v; }

connected() { [ "$(inside mfscli -H "$master" -p -s ';' -SCS | grep -c '10\.201\.0\.')" -ge "$servers" ]; }

has_space() { [ "$(timeout 10 stat -f -c %b "$dir/mnt")" -gt 0 ]; }

mount_client() {
    inside mfsmount -H "$master" "${1:-$dir/mnt}" >"$dir/mount.log" 2>&1 || die "cannot mount: $(tail -n 3 "$dir/mount.log")"
}

start_servers() {
    write_config
    # In the foreground, the master writes events about its servers to its log. Otherwise they would go only to the
    # system log.
    spawn master mfsmaster -f -c "$dir/etc/master.cfg" start
    wait_for "the master" grep -q "daemon initialized properly" "$dir/master.log"
    local i
    for i in $(seq "$servers"); do
        inside ip address add "10.201.0.$((i + 1))/24" dev lo
        inside mfschunkserver -c "$dir/etc/server$i.cfg" start >>"$dir/start.log" 2>&1 ||
            die "cannot start mfschunkserver: $(tail -n 3 "$dir/start.log")"
    done
    wait_for "the chunk servers" connected
}

run_verb
if [ "$verb" = start ]; then
    # A chunk server that has just connected has not scanned its disk yet.
    wait_for "the chunk servers to scan their disks" has_space
    inside mfssetgoal -r 3 "$dir/mnt" >/dev/null
    inside mfssettrashtime -r 0 "$dir/mnt" >/dev/null
fi
