# shellcheck shell=bash disable=SC2154,SC2034 # scripts/bench.sh sets and reads the variables
# Storage nodes on simulated hard disks, and the metadata on the real one. Sourced by scripts/bench.sh.

supported_systems=(dfs-remote)
default_systems=(dfs-remote)
export BENCH_REPAIR=1
slowdown=3

# measure_workloads WORKLOADS DISKS: appends the results to $base/results.
measure_workloads() {
    local data file_mib=64
    [ "$scale" = full ] || file_mib=4
    export BENCH_SERVERS=$2
    running=dfs-remote
    dir=$base/$1/$running
    # `dfsctl dev up` accepts only directories that it has created, so they are moved to the disks afterwards.
    with_timeout 180 "$(driver $running)" start "$dir"
    with_timeout 120 "$(driver $running)" stop "$dir"
    for data in "$dir"/cluster/data/storage-*; do
        mv "$data" "$base/created"
        mount_hard_disk "$data" $slowdown
        cp -a "$base/created/." "$data"
        rm -r "$base/created"
    done
    with_timeout 180 "$(driver $running)" start "$dir"
    (
        # shellcheck disable=SC1091 # written by dev up
        . "$dir/cluster/env"
        timeout 900 python3 -B scripts/bench/hard_disks.py "$1" $slowdown $file_mib "$dir" "$BIN/dfsctl" "$(driver $running)"
    ) | tee -a "$base/results"
    stop_system
    drop_hard_disks
    rm -r "${base:?}/$1"
}

# median_of WORKLOAD FIELD
median_of() { median <(awk -F '\t' -v workload="$1" -v field="$2" '$1 == workload { print $field }' "$base/results"); }

print_table() {
    local workload rate reference
    echo '| workload | MB/s | compared with | share |'
    echo '|---|--:|--:|--:|'
    awk -F '\t' '!seen[$1]++ { print $1 }' "$base/results" | while read -r workload; do
        rate=$(median_of "$workload" 2)
        reference=$(median_of "$workload" 3)
        echo "| $workload | $rate | $reference | $((100 * rate / reference)) % |"
    done
    printf '\nMedians of %s runs on %s. Version: dfs %s.\n' "$runs" "$(date -u +%F)" "$("$(driver dfs)" version)"
}

run_benchmark() {
    local run
    for run in $(seq "$runs"); do
        say "run $run of $runs"
        measure_workloads clients 3
        measure_workloads background 5
    done
    print_table | tee "$base/table"
    [ "$scale" != full ] || publish_table hard-disks
}
