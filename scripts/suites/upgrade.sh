#!/usr/bin/env bash
# Starts a cluster and two mounts with the programs of an earlier commit, and upgrades them to this tree one by one,
# under load. Also shares a directory between mounts of both. The default is the previous release: the last commit that
# has changed tests/releases.
#
#   scripts/suites/upgrade.sh [COMMIT]
: "${BUILD_PROFILE:=gate}"
. "$(dirname "$0")/../lib/common.sh"

need_toolchain
need_pkg git git
need_cargo_tool cargo-nextest cargo-nextest
can_mount || die "the test needs FUSE"
commit=$(git rev-parse --verify --quiet "${1:-$(git log -1 --format=%H -- tests/releases)}^{commit}") ||
    die "cannot find the commit ${1:-of the previous release}; the test needs a clone with the history"

say "Building $(git log -1 --format='%h, %s' "$commit")"
previous=$TARGET/previous-release
if [ "$(cat "$previous/commit" 2>/dev/null)" != "$commit" ]; then
    rm -rf "$previous/commit" "$previous/source"
    mkdir -p "$previous/source"
    # The files get the present time, so that cargo does not take another commit's output for theirs.
    git archive "$commit" | tar --extract --touch --directory "$previous/source"
    echo "$commit" >"$previous/commit"
fi
cargo build --manifest-path "$previous/source/Cargo.toml" --target-dir "$previous" --locked --quiet \
    --profile "$BUILD_PROFILE" --bins -p dfs-meta -p dfs-storage -p dfs-fuse
programs=$previous/${BIN##*/}
ln -sfn mount-dfs "$programs/mount.dfs"

say "Upgrading"
build_all --quiet
DFS_PREVIOUS_RELEASE=$programs cargo nextest run --cargo-profile "$BUILD_PROFILE" "${WORKSPACE[@]}" --locked \
    -E 'package(dfs-tests) and (test(rolling_upgrade_under_load) or test(mounts_of_two_releases))'
