# shellcheck shell=bash disable=SC2154,SC2034 # scripts/bench.sh sets and reads the variables
# Objects over S3, with s5cmd. Sourced by scripts/bench.sh.

supported_systems=(dfs-remote dfs-default minio garage seaweedfs)
default_systems=("${supported_systems[@]}")
export BENCH_S3=1

large_objects=4
large_mib=128
small_objects=2000
listings=10
workloads=("Large PUT, MiB/s" "Large GET, MiB/s" "4 KiB PUT, objects/s" "4 KiB GET, objects/s" "Listing, objects/s")

client() { timeout 600 "${client_prefix[@]}" s5cmd --numworkers 32 --endpoint-url "$AWS_ENDPOINT_URL" "$@"; }

list_repeatedly() {
    for _ in $(seq $listings); do
        [ "$(client ls 's3://bench/small/*' | wc -l)" = $small_objects ] || die "the listing of $running is incomplete"
    done
}

# measure WORKLOAD AMOUNT COMMAND...: appends the amount per second to the results of the running system.
measure() {
    drop_page_cache
    local begin=${EPOCHREALTIME/./} rate
    "${@:3}" >/dev/null
    rate=$(($2 * 1000000 / (${EPOCHREALTIME/./} - begin)))
    echo $rate >>"$base/rates/$running.$1"
    note "${workloads[$1]}: $rate"
}

measure_system() (
    local client_prefix=()
    # shellcheck source=/dev/null # written by the driver
    . "$dir/s3.env"
    unset AWS_CA_BUNDLE
    export NO_PROXY='*'
    client mb s3://bench >/dev/null
    measure 0 $((large_objects * large_mib)) client cp "$memory/in/large/*" s3://bench/large/
    measure 1 $((large_objects * large_mib)) client cp 's3://bench/large/*' "$memory/out/large/"
    measure 2 $small_objects client cp "$memory/in/small/*" s3://bench/small/
    measure 3 $small_objects client cp 's3://bench/small/*' "$memory/out/small/"
    measure 4 $((listings * small_objects)) list_repeatedly
    diff -rq "$memory/in" "$memory/out"
    rm -r "$memory/out"
)

# Prints the medians, and those of the first system divided by the best of the peers.
print_table() {
    local system workload rate best header='| workload |' alignment='|---|'
    for system in "${systems[@]}"; do
        header+=" $system |"
        alignment+='--:|'
    done
    printf '%s\n' "$header ratio |" "$alignment--:|"
    for workload in "${!workloads[@]}"; do
        printf '| %s |' "${workloads[workload]}"
        best=0
        for system in "${systems[@]}"; do
            rate=$(median "$base/rates/$system.$workload")
            printf ' %s |' "$rate"
            [[ $system = dfs-* ]] || best=$((rate > best ? rate : best))
        done
        rate=$(median "$base/rates/${systems[0]}.$workload")
        awk "BEGIN { if ($best) printf \" %.2f\", $rate / $best; print \" |\" }"
    done
    printf '\n*Ratio* is %s divided by the best peer. Medians of %s runs on %s. Versions:' "${systems[0]}" "$runs" "$(date -u +%F)"
    for system in "${systems[@]}"; do
        [[ $system = dfs-* ]] || printf ' %s %s,' "$system" "$("$(driver "$system")" version)"
    done
    echo " dfs $("$(driver dfs)" version)."
}

run_benchmark() {
    local run system
    [ "$scale" = full ] || large_mib=8 small_objects=50
    need_conda_package s5cmd s5cmd
    # The client's files are in memory, so that it does not compete for the disk.
    memory=$base/mnt-memory
    mkdir "$memory" "$base/rates"
    mount -t tmpfs tmpfs "$memory"
    mkdir -p "$memory"/in/{large,small}
    head -c $((large_objects * large_mib))M /dev/urandom | split --bytes ${large_mib}M - "$memory/in/large/"
    head -c $((small_objects * 4))K /dev/urandom | split --bytes 4K --suffix-length 4 - "$memory/in/small/"
    for run in $(seq "$runs"); do
        for system in "${systems[@]}"; do
            say "$system, run $run of $runs"
            start_system "$system" 8 disk
            measure_system
            stop_system
        done
    done
    print_table | tee "$base/table"
    if [ "$scale" = full ] && [ "${systems[*]}" = "${supported_systems[*]}" ]; then
        publish_table s3
    fi
}
