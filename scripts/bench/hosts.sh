# shellcheck shell=bash disable=SC2154,SC2034 # scripts/bench.sh sets and reads the variables
# Eight mounts that work at the same time. Sourced by scripts/bench.sh.

supported_systems=(dfs-remote moosefs)
default_systems=("${supported_systems[@]}")
declare -A metadata_programs=([dfs-remote]=dfs-meta [moosefs]=mfsmaster)

# Appends the results of the running system to $base/SYSTEM.
measure_system() {
    local seconds=3 mount mounts=("$dir"/mnt-{1..8})
    [ "$scale" = full ] || seconds=0.1
    for mount in "${mounts[@]}"; do
        mkdir "$mount"
        with_timeout 120 "$(driver "$running")" mount "$dir" "$mount"
    done
    timeout 900 python3 -B scripts/bench/hosts.py $seconds "${metadata_programs[$running]}" "${mounts[@]}" | tee -a "$base/$running"
    umount "${mounts[@]}"
}

# median_of SYSTEM WORKLOAD FIELD
median_of() { median <(awk -F '\t' -v workload="$2" -v field="$3" '$1 == workload { print $field }' "$base/$1"); }

print_table() {
    local workload rate peer_rate
    echo '| workload | dfs, per second | MooseFS | ratio | dfs, metadata µs | MooseFS |'
    echo '|---|--:|--:|--:|--:|--:|'
    awk -F '\t' '!seen[$1]++ { print $1 }' "$base/dfs-remote" | while read -r workload; do
        rate=$(median_of dfs-remote "$workload" 2)
        peer_rate=$(median_of moosefs "$workload" 2)
        printf '| %s | %s | %s | %.2f | %s | %s |\n' "$workload" "$rate" "$peer_rate" "$(awk "BEGIN { print $rate / $peer_rate }")" \
            "$(median_of dfs-remote "$workload" 3)" "$(median_of moosefs "$workload" 3)"
    done
    printf '\nMedians of %s runs on %s. Versions: MooseFS %s, dfs %s.\n' "$runs" "$(date -u +%F)" \
        "$("$(driver moosefs)" version)" "$("$(driver dfs)" version)"
}

run_benchmark() {
    local run system
    for run in $(seq "$runs"); do
        for system in "${systems[@]}"; do
            say "$system, run $run of $runs"
            start_system "$system" 12 disk
            measure_system
            stop_system
        done
    done
    [ "${systems[*]}" = "${supported_systems[*]}" ] || return 0
    print_table | tee "$base/table"
    [ "$scale" != full ] || publish_table hosts
}
