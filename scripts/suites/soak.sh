#!/usr/bin/env bash
# Runs the long versions of some tests, which take too long for every change: a file of 5 GiB while the memory of every
# process is monitored, a copy of all of /usr/share, and repeated tests of failures.
#
#   scripts/suites/soak.sh [ROUNDS=5]
: "${BUILD_PROFILE:=gate}"
. "$(dirname "$0")/../lib/common.sh"

rounds=${1:-5}
need_toolchain
need_cargo_tool cargo-nextest cargo-nextest
can_mount || die "the tests need FUSE"
build_all

say "A file of ${DFS_TEST_BIG_GIB:=5} GiB"
export DFS_TEST_BIG_GIB
cargo nextest run --cargo-profile "$BUILD_PROFILE" --profile soak "${WORKSPACE[@]}" --no-capture -E 'package(dfs-tests) and test(memory::)'

say "A tree: ${DFS_TEST_TREE:=/usr/share}"
export DFS_TEST_TREE
cargo nextest run --cargo-profile "$BUILD_PROFILE" --profile soak "${WORKSPACE[@]}" --no-capture -E 'package(dfs-tests) and test(cp_tree::real_tree)'

say "Costs of small files and small writes, at full size"
DFS_TEST_FULL_SIZE=1 cargo nextest run --cargo-profile "$BUILD_PROFILE" --profile soak "${WORKSPACE[@]}" --no-capture -E 'package(dfs-tests) and test(/^costs::/)'

say "What mirrors and backups send, on a tree of 100,000 files"
DFS_TEST_FULL_SIZE=1 cargo nextest run --cargo-profile "$BUILD_PROFILE" --profile soak "${WORKSPACE[@]}" --no-capture -E 'package(dfs-tests) and test(only_what_has_changed)'

say "A storage node with 3.3 million chunks, which takes about half an hour"
DFS_TEST_FULL_SIZE=1 cargo nextest run --cargo-profile "$BUILD_PROFILE" --profile soak "${WORKSPACE[@]}" --no-capture -E 'package(dfs-tests) and test(/^dense::/)'

for round in $(seq "$rounds"); do
    say "Failures, round $round of $rounds"
    cargo nextest run --cargo-profile "$BUILD_PROFILE" "${WORKSPACE[@]}" -E 'package(dfs-tests) and test(/^(failures|restart|dev|full)::/)'
done
