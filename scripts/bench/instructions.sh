# shellcheck shell=bash disable=SC2154,SC2034 # scripts/bench.sh sets and reads the variables
# The instructions that each role executes for one operation. Sourced by scripts/bench.sh.
#
# Timers make a process do more work the longer a run takes, and only their idle rate can be subtracted. The duration
# must therefore not depend on what else the machine does: the cluster is in memory, and has the highest priority.

supported_systems=(dfs-deployed)
default_systems=(dfs-deployed)

run_benchmark() {
    # With fewer operations, the counts of two runs can differ by more than 3 %.
    local profiles=$TARGET/bench/instructions operations=1000
    [ "$scale" = full ] || operations=10
    need_pkg valgrind valgrind
    need_pkg ip iproute2
    rm -rf "$profiles"
    mkdir -p "$profiles" "$base/fs"
    say "Counting the instructions of $operations operations of each kind"
    # shellcheck disable=SC2016 # the inner shell expands them
    with_timeout 1200 nice -n -20 unshare --net --pid --mount-proc --kill-child \
        sh -c 'mount -t tmpfs none "$0" && exec python3 -B scripts/bench/instructions.py "$0" "$@"' \
        "$base/fs" "$BIN" "$profiles" $operations
    note "callgrind_annotate reads the profiles in $profiles"
}
