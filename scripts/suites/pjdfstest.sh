#!/usr/bin/env bash
# Runs the POSIX test suite pjdfstest on a mount of a new cluster on this machine. Needs root, because the tests switch
# users.
#
#   scripts/suites/pjdfstest.sh [TEST_PATTERN...]      all tests, or those whose names contain a pattern
#
# docs/semantics.md lists the tests that are skipped, and the reasons.
. "$(dirname "$0")/../lib/common.sh"

[ "$(id -u)" = 0 ] || die "pjdfstest changes users, so only root can run it: sudo $0"
need can_mount
need_pjdfstest
need_toolchain
build --quiet --locked

# mount(8) needs this helper to change an existing mount, which the tests of read-only file systems do.
HELPER=/sbin/mount.fuse.dfs
linked=
[ -e "$HELPER" ] || {
    ln -s "$(realpath "$BIN/mount.dfs")" "$HELPER"
    linked=1
}

dir=$(mktemp -d)
leave() {
    "$BIN/dfsctl" dev down --dir "$dir/cluster" >/dev/null 2>&1 || true
    ! is_mounted "$dir/other" || umount "$dir/other"
    [ -z "$linked" ] || rm -f "$HELPER"
    rm -rf "$dir"
}
trap leave EXIT

# Other users must be able to reach the mount point.
chmod 755 "$dir"
mkdir "$dir/other"
# A second file system, for operations that must not cross file systems.
mount -t tmpfs tmpfs "$dir/other"

# Two users that exist on Debian and most other systems. The features that are not listed are those of FreeBSD.
cat >"$dir/pjdfstest.toml" <<TOML
[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}
secondary_fs = "$dir/other"

[settings]
# Longer than the steps of any clock.
naptime = 0.01
allow_remount = false

[dummy_auth]
entries = [["daemon", "daemon"], ["bin", "bin"]]
TOML

"$BIN/dfsctl" dev up --no-console --dir "$dir/cluster" --mount "$dir/mnt" >/dev/null
umask 022
mkdir "$dir/mnt/pjdfstest"
chmod 755 "$dir/mnt" "$dir/mnt/pjdfstest"

# run CONFIG PATTERN...
run() {
    local config=$1 code=0
    shift
    pjdfstest -c "$config" -p "$dir/mnt/pjdfstest" "$@" >"$dir/out" 2>&1 || code=$?
    if [ $code != 0 ]; then
        grep -A 2 FAILED "$dir/out" >&2 || tail -n 20 "$dir/out" >&2
        die "pjdfstest failed with code $code"
    fi
    grep '^Summary' "$dir/out"
}

begun=$SECONDS
# Some tests leave files open for writing, which prevents any file system from becoming read-only. Therefore the tests
# of read-only file systems run in a separate process. The first run skips them.
run "$dir/pjdfstest.toml" "$@"
if [ $# = 0 ]; then
    sed 's/allow_remount = false/allow_remount = true/' "$dir/pjdfstest.toml" >"$dir/remount.toml"
    run "$dir/remount.toml" erofs
fi
note "pjdfstest: $((SECONDS - begun)) s"
