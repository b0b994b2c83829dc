# shellcheck shell=bash disable=SC2154,SC2034 # scripts/bench.sh sets and reads the variables
# The workloads of docs/benchmarks.md, on one system after the other. Sourced by scripts/bench.sh.

supported_systems=("${all_systems[@]}")
default_systems=("${all_systems[@]}")
[ "$scale" = full ] || default_systems=(dfs-remote dfs-default)

run_benchmark() {
    local results=$TARGET/bench begun=$SECONDS system
    need_pkg fio fio
    need_analytics_tools
    rm -rf "$results"
    mkdir -p "$results"
    with_timeout 120 "$PYTHON" scripts/bench/workloads.py prepare --scale "$scale" --inputs "$base/inputs"

    for system in "${systems[@]}"; do
        say "$system"
        start_system "$system" 8 disk
        with_timeout 300 "$PYTHON" scripts/bench/workloads.py run --scale "$scale" --inputs "$base/inputs" \
            --system "$system" --driver "$(driver "$system")" --dir "$dir" --output "$results/$system.json"
        stop_system
    done

    say "Results, after $((SECONDS - begun)) s"
    "$PYTHON" scripts/bench/report.py "$results"
    if [ "$scale" = full ] && [ "${systems[*]}" = "${all_systems[*]}" ]; then
        cp "$results"/benchmarks.{md,svg} docs/
        note "updated docs/benchmarks.md and docs/benchmarks.svg"
    fi
}
