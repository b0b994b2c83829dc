#!/usr/bin/env bash
# Measures a directory with very many entries: the time to list the first ones and all of them, and the memory used by
# the mount.
#
#   scripts/big-directory.sh [ENTRIES=1000000]
#
# The cluster is in memory (/dev/shm). The measured operations do not wait for a disk, but filling the directory would.
# Before each listing, the directory is remounted and the page cache is dropped.
. "$(dirname "$0")/lib.sh"

entries=${1:-1000000}
helpers=4
[ "$(id -u)" = 0 ] || die "cold measurements need root to drop the page cache"
can_mount || die "without FUSE there is nothing to measure"
need_toolchain
build

data=$(mktemp -d -p /dev/shm --suffix=.dfs-big)
places=$(mktemp -d)
ctl=$BIN/dfsctl
leave() {
    local i
    for i in $(seq $helpers); do umount "$places/$i" 2>/dev/null || true; done
    "$ctl" dev down --dir "$data/c" >/dev/null 2>&1 || true
    rm -rf "$data" "$places"
}
trap leave EXIT

"$ctl" dev up --no-console -m 1 -s 3 --dir "$data/c" --mount "$places/mnt" >/dev/null
mkdir "$places/mnt/big"
# shellcheck source=/dev/null # written by the cluster
. "$data/c/env"
meta=$DFS_META_ADDRS
say "Filling it with $entries entries"
# On each mount, the kernel creates only one entry of a directory at a time.
begun=$SECONDS
for i in $(seq $helpers); do
    mkdir "$places/$i"
    "$BIN/mount.dfs" "$meta" "$places/$i"
done
fillers=()
for i in $(seq $helpers); do
    (cd "$places/$i/big" && seq -f "entry-$i-%08.0f" $((entries / helpers)) | xargs -n 5000 mkdir) &
    fillers+=($!)
done
for pid in "${fillers[@]}"; do wait "$pid"; done
for i in $(seq $helpers); do umount "$places/$i"; done
note "$((SECONDS - begun)) s"

memory_of() { awk '/^VmRSS:/ { print int($2 / 1024) }' "/proc/$(pgrep -f "^mount.dfs $meta $places/mnt")/status"; }

# millis COMMAND...: prints the duration of the command.
millis() {
    local begin=${EPOCHREALTIME/./}
    "$@" >/dev/null
    echo $(((${EPOCHREALTIME/./} - begin) / 1000))
}

first() { ls -f "$places/mnt/big" 2>/dev/null | head -n 1; }

for turn in 1 2 3; do
    "$ctl" dev stop mount --dir "$data/c" >/dev/null
    "$ctl" dev start mount --dir "$data/c" >/dev/null
    echo 3 >/proc/sys/vm/drop_caches
    before=$(memory_of)
    # `head` ends before `ls`, which then fails.
    set +o pipefail
    result="ls -f | head -1: $(millis first) ms"
    set -o pipefail
    result="$result; find, all entries: $(millis find "$places/mnt/big" -maxdepth 1) ms"
    note "$turn: $result; the mount has $(memory_of) MiB, and had $before"
done
