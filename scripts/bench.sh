#!/usr/bin/env bash
# Measures dfs and its peers. Needs root, FUSE and 10 GiB below /var/tmp. Nothing else should run on the machine.
#
#   scripts/bench.sh [BENCHMARK] [OPTION...] [SYSTEM...]
#
# BENCHMARK
#   compare        the workloads of docs/benchmarks.md (the default); a run of all systems regenerates that page
#   tools          tar, ls -lR, du, find, rsync and rm on a source tree
#     --copies N     how often the tree is unpacked (4)
#   repair         re-replication after a storage node dies; dfs-default and moosefs only
#     --files N      files of 64 MiB (16)
#     --small N      additional files of 4 to 64 KiB (0)
#     --hang         stop the node with SIGSTOP instead of killing it, so that no connection breaks
#     --ram          use a RAM disk, to measure the systems and not the disk
#     --warm         lock the source replicas in the page cache
#   directory      listing a very large directory; dfs-default only
#     --entries N    its size (1000000)
#   hosts          eight mounts in own and shared directories; dfs-remote and moosefs only
#   instructions   the instructions of each role for one operation, under callgrind; tolerates a busy machine
#   hard-disks     clients, repair and scrub on simulated hard disks; needs 8 GiB of memory; updates docs/benchmarks.md
#   s3             objects with s5cmd, on dfs-remote, dfs-default, minio, garage and seaweedfs
#   mirror         `dfsctl mirror sync` and rsync between two clusters; dfs-default only; updates docs/benchmarks.md
#     --small N      files of 4 KiB (100000)
#     --ram          use a RAM disk
#
# SYSTEM           dfs-deployed, dfs-remote, dfs-behind, dfs-default, moosefs, glusterfs, ceph or seaweedfs; for `tools` also ext4
#   --runs N       repetitions of all benchmarks but `tools` (3)
#   --unsynced     run MooseFS with Debian's defaults, which acknowledge data that is only in the page cache
#   --smoke        tiny sizes, to check the scripts
# shellcheck disable=SC2034 # the benchmarks read the options
: "${BUILD_PROFILE:=dist}"
. "$(dirname "$0")/lib/common.sh"
. scripts/bench/disk.sh

all_systems=(dfs-deployed dfs-remote dfs-behind dfs-default moosefs glusterfs ceph seaweedfs)
benchmark=compare
systems=()
scale=full
runs=3
copies=4
files=16
small_files=0
signal=KILL
place=disk
warm=
entries=1000000

# number OPTION VALUE: prints the value.
number() {
    [[ ${2:-} =~ ^[0-9]+$ ]] || die "$1 needs a number; see $0 --help"
    echo "$2"
}

while [ $# -gt 0 ]; do
    case $1 in
    compare | tools | repair | directory | hosts | instructions | hard-disks | s3 | mirror) benchmark=$1 ;;
    --runs) runs=$(number "$@") && shift ;;
    --copies) copies=$(number "$@") && shift ;;
    --files) files=$(number "$@") && shift ;;
    --small) small_files=$(number "$@") && shift ;;
    --entries) entries=$(number "$@") && shift ;;
    --hang) signal=STOP ;;
    --ram) place=ram ;;
    --warm) warm=1 ;;
    --unsynced) export BENCH_SYNC=no ;;
    --smoke) scale=smoke ;;
    -h | --help) sed -n '2,29s/^# \{0,1\}//p' "$0" && exit ;;
    -*) die "unknown option $1; see $0 --help" ;;
    *) systems+=("$1") ;;
    esac || exit
    shift
done
[ $scale = full ] || runs=1

# Sets supported_systems and default_systems, and defines run_benchmark.
# shellcheck source=scripts/bench/compare.sh
. "scripts/bench/$benchmark.sh"
[ ${#systems[@]} != 0 ] || systems=("${default_systems[@]}")
for system in "${systems[@]}"; do
    [[ " ${supported_systems[*]} " = *" $system "* ]] ||
        die "cannot run the benchmark $benchmark on $system: expected some of ${supported_systems[*]}"
done

# Prints the script that starts, remounts and stops a system.
driver() { echo "$ROOT/scripts/bench/systems/${1%%-*}.sh"; }

# with_timeout SECONDS COMMAND...: runs in the background, because the shell handles a signal only during `wait`.
with_timeout() {
    timeout --verbose -k 5 "$@" &
    helper=$!
    wait $helper || die "${*:2} failed"
    helper=
}

# prepare_disk GIB ram|disk: mounts a new disk at $base/fs. A smoke run only gets a directory.
prepare_disk() {
    if [ $scale = smoke ]; then mkdir -p "$base/fs"; else fresh_disk "$base/fs" "$1" "$2"; fi
}

# start_system SYSTEM GIB ram|disk: starts a system on a new disk, and sets `dir`. Its mount is at $dir/mnt.
start_system() {
    prepare_disk "$2" "$3"
    running=$1
    dir=$base/fs/$1
    with_timeout 180 "$(driver "$running")" start "$dir"
}

drop_page_cache() {
    sync
    echo 3 >/proc/sys/vm/drop_caches
}

# Empties the caches of the mount and of the kernel.
remount_system() {
    with_timeout 120 "$(driver "$running")" remount "$dir"
    drop_page_cache
}

stop_system() {
    with_timeout 120 "$(driver "$running")" stop "$dir"
    running=
}

# median FILE: the file has one number for each run.
median() { sort -n "$1" | sed -n "$(((runs + 1) / 2))p"; }

# publish_table NAME: puts $base/table between the markers of that name in docs/benchmarks.md.
publish_table() {
    sed -i -e "/<!-- $1 -->/,/<!-- \/$1 -->/{//!d}" -e "/<!-- $1 -->/r $base/table" docs/benchmarks.md
    note "updated docs/benchmarks.md"
}

cleanup() {
    local mount
    [ -z "$helper" ] || kill "$helper" 2>/dev/null || true
    for mount in "$base"/mnt-* "$base"/fs/*/mnt-*; do
        ! is_mounted "$mount" || umount --lazy --no-canonicalize "$mount" || true
    done
    [ -z "$running" ] || timeout -k 5 120 "$(driver "$running")" stop "$dir" || true
    drop_hard_disks || true
    drop_disk || true
    rm -rf --one-file-system "$base"
}

[ "$(id -u)" = 0 ] || die "cold measurements need root to drop the page cache"
need_toolchain
need can_mount
need_pkg python3 python3
need_pkg pgrep procps
need_pkg mkfs.ext4 e2fsprogs
for system in "${systems[@]}"; do
    [[ $system = dfs-* ]] || "$(driver "$system")" install
done
if [ "$benchmark" = s3 ]; then build_programs --locked; else build --locked; fi

base=$(mktemp -d -p /var/tmp --suffix=.dfs-bench)
# The system that is running, and the id of a background process that must not outlive the script.
running=
helper=
trap cleanup EXIT
run_benchmark
