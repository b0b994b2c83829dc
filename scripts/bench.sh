#!/usr/bin/env bash
# Runs the same workloads on dfs and its peers, one after the other, and regenerates docs/benchmarks.md and
# docs/benchmarks.svg. Needs root, FUSE and 10 GiB below /var/tmp. Nothing else should run on the machine.
#
#   scripts/bench.sh [--smoke] [SYSTEM...]
#
#   SYSTEM    dfs-remote, dfs-default, moosefs, glusterfs, ceph or seaweedfs; by default all of them
#   --smoke   tiny sizes, to check the scripts; by default only dfs
#
# Results are written to target/bench. Only a full run of all systems updates docs/.
. "$(dirname "$0")/lib.sh"

all_systems=(dfs-remote dfs-default moosefs glusterfs ceph seaweedfs)
systems=()
scale=full
for argument; do
    case $argument in
    --smoke) scale=smoke ;;
    -h | --help) sed -n '2,10s/^# \{0,1\}//p' "$0" && exit ;;
    *)
        [[ " ${all_systems[*]} " = *" $argument "* ]] || die "unknown argument $argument; see $0 --help"
        systems+=("$argument")
        ;;
    esac
done
if [ ${#systems[@]} = 0 ]; then
    if [ $scale = smoke ]; then systems=(dfs-remote dfs-default); else systems=("${all_systems[@]}"); fi
fi

# Prints the script that starts, remounts and stops a system.
driver() {
    case $1 in
    dfs-*) echo "$ROOT/scripts/bench/dfs.sh" ;;
    *) echo "$ROOT/scripts/peers/$1.sh" ;;
    esac
}

[ "$(id -u)" = 0 ] || die "cold measurements need root to drop the page cache"
need_toolchain
can_mount || die "the benchmark needs FUSE"
need_pkg mkfs.ext4 e2fsprogs
need_pkg fio fio
need_analytics_tools
for system in "${systems[@]}"; do
    [[ $system = dfs-* ]] || "$(driver "$system")" install
done
build

base=$(mktemp -d -p /var/tmp --suffix=.dfs-bench)
results=$TARGET/bench
running=
job=
cleanup() {
    [ -z "$job" ] || kill "$job" 2>/dev/null || true
    [ -z "$running" ] || timeout -k 5 120 "$(driver "$running")" stop "$base/fs/$running" || true
    drop_disk || true
    rm -rf --one-file-system "$base"
}
trap cleanup EXIT

# with_timeout SECONDS COMMAND...: runs in the background, because the shell handles a signal only during `wait`.
with_timeout() {
    timeout --verbose -k 5 "$@" &
    job=$!
    wait $job || die "${*:2} failed"
    job=
}

rm -rf "$results"
mkdir -p "$results"
begun=$SECONDS
with_timeout 120 "$PYTHON" scripts/bench/workloads.py prepare --scale $scale --inputs "$base/inputs"

for system in "${systems[@]}"; do
    say "$system"
    if [ $scale = smoke ]; then mkdir -p "$base/fs"; else fresh_disk "$base/fs" 8 disk; fi
    driver=$(driver "$system")
    dir=$base/fs/$system
    running=$system
    with_timeout 180 "$driver" start "$dir"
    with_timeout 300 "$PYTHON" scripts/bench/workloads.py run --scale $scale --inputs "$base/inputs" \
        --system "$system" --driver "$driver" --dir "$dir" --output "$results/$system.json"
    with_timeout 120 "$driver" stop "$dir"
    running=
done

say "Results, after $((SECONDS - begun)) s"
"$PYTHON" scripts/bench/report.py "$results"
if [ $scale = full ] && [ "${systems[*]}" = "${all_systems[*]}" ]; then
    cp "$results"/benchmarks.{md,svg} docs/
    note "updated docs/benchmarks.md and docs/benchmarks.svg"
fi
