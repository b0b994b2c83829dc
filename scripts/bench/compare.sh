# shellcheck shell=bash disable=SC2154,SC2034 # scripts/bench.sh sets and reads the variables
# The workloads of docs/benchmarks.md, on one system after the other. Sourced by scripts/bench.sh.

supported_systems=("${all_systems[@]}")
default_systems=("${all_systems[@]}")
[ "$scale" = full ] || default_systems=(dfs-behind dfs-deployed)

run_benchmark() {
    local results=$TARGET/bench begun=$SECONDS system run option
    need_pkg fio fio
    need_analytics_tools
    rm -rf "$results"
    mkdir -p "$results"
    with_timeout 120 "$PYTHON" scripts/bench/workloads.py prepare --scale "$scale" --inputs "$base/inputs"

    # The systems take turns, so that a slow period of the machine affects all of them.
    for run in $(seq "$runs"); do
        for system in "${systems[@]}"; do
            say "$system, run $run"
            start_system "$system" 8 disk
            with_timeout 300 "$PYTHON" scripts/bench/workloads.py run --scale "$scale" --inputs "$base/inputs" \
                --system "$system" --driver "$(driver "$system")" --dir "$dir" --output "$results/$system.$run.json"
            stop_system
        done
    done
    if [[ " ${systems[*]} " = *" dfs-deployed "* ]]; then
        need_pkg ip iproute2
        need_pkg git git
        for option in rw write_behind; do
            say "round trips with -o $option"
            with_timeout 600 unshare --net "$PYTHON" -B scripts/bench/round_trips.py "$(driver dfs)" \
                "$base/$option/dfs-deployed" "$results/round-trips-$option.json" $option
        done
    fi

    say "Results, after $((SECONDS - begun)) s"
    "$PYTHON" scripts/bench/report.py "$results"
    if [ "$scale" = full ] && [ "${systems[*]}" = "${all_systems[*]}" ]; then
        cp "$results"/benchmarks.{md,svg} docs/
        note "updated docs/benchmarks.md and docs/benchmarks.svg"
    fi
}
