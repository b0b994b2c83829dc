# shellcheck shell=bash disable=SC2154,SC2034 # scripts/bench.sh sets and reads the variables
# Small files from one cluster to another, with `dfsctl mirror sync` and with `rsync -a`. Sourced by scripts/bench.sh.

supported_systems=(dfs-default)
default_systems=(dfs-default)

# print_row TRANSFER RESULT REFERENCE REFERENCE_RESULT
print_row() {
    awk -v transfer="$1" -v own="$(median "$base/seconds/$2")" -v reference="$3" -v other="$(median "$base/seconds/$4")" \
        'BEGIN { printf "| %s | %.2f | %s | %.2f | %.2f |\n", transfer, own, reference, other, other / own }'
}

print_table() {
    printf '%s\n' '| transfer | mirror, s | compared with | s | ratio |' '|---|--:|---|--:|--:|'
    print_row "First" mirror-first "rsync" rsync-first
    print_row "Update of 0.1 % of the files" mirror-update "rsync" rsync-update
    print_row "First, with a round trip of 50 ms" mirror-far "no delay" mirror-first
    printf '\n*Ratio* is how many times as fast the mirror is. Medians of %s runs with %s files on %s. Version: dfs %s.\n' \
        "$runs" "$small_files" "$(date -u +%F)" "$("$(driver dfs)" version)"
}

run_benchmark() {
    local run
    if [ "$small_files" = 0 ]; then
        if [ "$scale" = full ]; then small_files=100000; else small_files=100; fi
    fi
    need_pkg rsync rsync
    need_pkg ip iproute2
    need_pkg setpriv util-linux
    mkdir "$base/seconds"
    for run in $(seq "$runs"); do
        say "$small_files files, run $run of $runs"
        # The source and three copies, with three replicas each.
        prepare_disk $((4 + small_files / 16000)) "$place"
        with_timeout $((300 + small_files / 10)) unshare --net python3 -B scripts/bench/mirror.py \
            "$(driver dfs)" "$BIN/dfsctl" "$base/fs" "$small_files" "$base/seconds"
    done
    print_table | tee "$base/table"
    [ "$scale" != full ] || publish_table mirror
}
