#!/usr/bin/env bash
# Starts a cluster and two mounts with the programs of an earlier commit, and upgrades them to this tree one by one,
# under load. Also shares a directory between mounts of both. The default is the previous release: the last commit
# `release: VERSION` with another version than this tree's, or else the last such commit.
#
#   scripts/suites/upgrade.sh [COMMIT]
#   DFS_RECORD_ARCHIVE=NAME scripts/suites/upgrade.sh [COMMIT]   instead, record tests/releases/NAME.tar.gz with its programs
: "${BUILD_PROFILE:=checked}"
. "$(dirname "$0")/../lib/common.sh"

need_toolchain
need_pkg git git
need can_mount

previous_release() {
    local version
    version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
    git log --format='%H %s' | awk -v version="$version" '
        NF == 3 && $2 == "release:" {
            if (!latest) latest = $1
            if (!other && $3 != version) other = $1
        }
        END { print (other ? other : latest) }'
}

commit=$(git rev-parse --verify --quiet "${1:-$(previous_release)}^{commit}") ||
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
packages=(-p dfs-meta -p dfs-storage -p dfs-fuse)
if [ -n "${DFS_RECORD_ARCHIVE:-}" ]; then
    packages+=(-p dfsctl -p dfs-s3 "${GATEWAY[@]}")
fi
# Every commit has the profile release.
cargo build --manifest-path "$previous/source/Cargo.toml" --target-dir "$previous" --locked --quiet \
    --release --bins "${packages[@]}"
programs=$previous/release
ln -sfn mount-dfs "$programs/mount.dfs"

if [ -n "${DFS_RECORD_ARCHIVE:-}" ]; then
    say "Recording tests/releases/$DFS_RECORD_ARCHIVE.tar.gz"
    need_pkg curl curl
    need_pkg setfacl acl
    DFS_TEST_PROGRAMS=$programs cluster_tests data_of_every_release_opens
    exit
fi

say "Upgrading"
build_all --quiet
export DFS_PREVIOUS_RELEASE=$programs
cluster_tests --include-ignored rolling_upgrade_under_load
cluster_tests --include-ignored mounts_of_two_releases
