#!/usr/bin/env bash
# Compares erasure coding at 4+2 with three replicas, on a local cluster of seven storage nodes. Prints sequential read
# rates from cold caches, as medians of three paired runs, and the rates of repair. The results are in
# docs/operations/erasure-coding.md. Needs root, FUSE, and nine times MIB of space in TMPDIR or /var/tmp.
#
#   scripts/suites/erasure.sh [MIB=1024] [ERASURE_RATE=10M]
. "$(dirname "$0")/../lib/common.sh"

mib=${1:-1024}
erasure_rate=${2:-10M}
[ "$(id -u)" = 0 ] || die "dropping the page cache needs root"
need can_mount
need_toolchain
need_pkg jq jq
build_all --quiet --locked
PATH=$BIN:$PATH

dir=$(mktemp -d -p "${TMPDIR:-/var/tmp}")
mnt=$dir/mnt
trap 'dfsctl dev down --dir "$dir/cluster" --quiet >/dev/null || true; rm -rf --one-file-system "$dir"' EXIT
dfsctl dev up --dir "$dir/cluster" --storage-nodes 7 --mount "$mnt" --no-console --dead-timeout 1h \
    --mount-opt short_circuit=off --meta-arg=--trash-retention=0 --meta-arg=--gc-grace=1s \
    --meta-arg=--erasure-rate="$erasure_rate" --quiet >/dev/null
# shellcheck source=/dev/null
. "$dir/cluster/env"

write_file() {
    mkdir "$mnt/$1"
    head -c "${mib}M" /dev/urandom >"$mnt/$1/data"
    dfsctl wait replicated --quiet
}

set_erasure() { dfsctl policy set "/$1" --erasure "$2" --erasure-after 0 --quiet 2>/dev/null; }

wait_encoded() { dfsctl wait encoded --timeout 30m --quiet; }

# Prints the MiB/s for $1 MiB since the time $2 in nanoseconds.
rate_since() { echo $(($1 * 1000000000 / ($(date +%s%N) - $2))); }

is_converting() { dfsctl erasure --json | jq -e .pending >/dev/null; }

# read_rate DIR [CONDITION]: reads a file three times, because a conversion comes in bursts. Only the reads after which
# CONDITION still holds count.
read_rate() {
    sync
    local start reads rate=
    start=$(date +%s%N)
    for reads in 1 2 3; do
        echo 3 >/proc/sys/vm/drop_caches
        dd if="$mnt/$1/data" of=/dev/null bs=1M status=none
        "${2:-true}" || break
        rate=$(rate_since $((reads * mib)) "$start")
    done
    [ -n "$rate" ] || die "the conversion has ended before the first read; lower ERASURE_RATE"
    echo "$rate"
}

# Reads three lines with a baseline and a rate, and prints the pair with the median ratio.
report() {
    awk '{ print $2 / $1, $2, $1 }' | sort -n | sed -n 2p |
        awk -v name="$1" '{ printf "%-36s %5d MiB/s, %3d %% of %d MiB/s\n", name, $2, 100 * $1, $3 }'
}

# Loses the storage node $2, and prints the rate at which its data is restored.
report_repair() {
    local lost_mib start
    lost_mib=$(du -sm "$dir/cluster/data/$2" | cut -f1)
    dfsctl dev kill "$2" --quiet
    start=$(date +%s%N)
    dfsctl node remove "$2" --force --quiet >/dev/null
    dfsctl wait replicated --timeout 30m --quiet
    printf '%-36s %5d MiB/s\n' "$1" "$(rate_since "$lost_mib" "$start")"
}

# Removes the file in a directory, and waits until the storage nodes have at most $2 MiB left.
remove_file() {
    rm "$mnt/$1/data"
    for _ in $(seq 300); do
        [ "$(du -smc "$dir"/cluster/data/storage-*/ | tail -1 | cut -f1)" -gt "$2" ] || return 0
        sleep 1
    done
    die "the space of /$1 was not freed"
}

write_file replicated
write_file encoded
for _ in 1 2 3; do
    baseline=$(read_rate replicated)
    set_erasure encoded 4+2
    # The first jobs start with the next heartbeats.
    sleep 3
    rate=$(read_rate replicated is_converting)
    echo "$baseline $rate"
    set_erasure encoded off
    wait_encoded
done | report "replicated, during a conversion"

set_erasure encoded 4+2
wait_encoded
for _ in 1 2 3; do
    echo "$(read_rate replicated) $(read_rate encoded)"
done | report "encoded"

for node in 1 2 3; do
    baseline=$(read_rate replicated)
    dfsctl dev kill "storage-$node" --quiet
    echo "$baseline $(read_rate encoded)"
    dfsctl dev start "storage-$node" --quiet
    dfsctl wait healthy --quiet
done | report "encoded, with one node down"

remove_file replicated $((mib * 2))
report_repair "rebuilding" storage-1
write_file again
remove_file encoded $((mib * 13 / 4))
report_repair "re-replication" storage-2
