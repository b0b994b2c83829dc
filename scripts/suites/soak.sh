#!/usr/bin/env bash
# Runs the long versions of some tests, which take too long for every change: a file of 5 GiB while the memory of every
# process is monitored, a copy of all of /usr/share, and repeated tests of failures.
#
#   scripts/suites/soak.sh [ROUNDS=5]
: "${BUILD_PROFILE:=checked}"
. "$(dirname "$0")/../lib/common.sh"

rounds=${1:-5}
need_toolchain
need can_mount
build_all --locked
# This also lifts the time limit of each test.
export DFS_TEST_FULL_SIZE=1

say "A file of ${DFS_TEST_BIG_GIB:=5} GiB"
export DFS_TEST_BIG_GIB
cluster_tests --nocapture memory::

say "A tree: ${DFS_TEST_TREE:=/usr/share}"
export DFS_TEST_TREE
cluster_tests --nocapture --include-ignored cp_tree::real_tree

say "Costs of small files and small writes, at full size"
cluster_tests --nocapture --include-ignored --test-threads 1 resources::costs::

say "What mirrors and backups send, on a tree of 100,000 files"
cluster_tests --nocapture --include-ignored --test-threads 1 only_what_has_changed

say "A storage node with 3.3 million chunks, which takes about half an hour"
cluster_tests --nocapture --include-ignored dense::

unset DFS_TEST_FULL_SIZE
for round in $(seq "$rounds"); do
    say "Failures, round $round of $rounds"
    for module in faults::failures faults::restart administration::dev faults::full; do
        cluster_tests --include-ignored "$module::"
    done
done
