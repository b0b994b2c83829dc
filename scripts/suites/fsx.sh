#!/usr/bin/env bash
# Runs the file system exerciser fsx on a mount of a new cluster on this machine. It makes random writes, truncations,
# memory mappings, range copies, holes and reads in one file, and checks the result of each read.
#
#   scripts/suites/fsx.sh [OPERATIONS=1000000] [SEED...]     OPERATIONS per seed; default: seeds 1 to 4, concurrently
#
# After a failure, the seed and the last operations are printed. The same seed repeats the same operations.
. "$(dirname "$0")/../lib/common.sh"

operations=${1:-1000000}
[ $# -eq 0 ] || shift
[ $# -gt 0 ] && seeds=("$@") || seeds=(1 2 3 4)
need can_mount
need_fsx
need_toolchain
build --quiet --locked

dir=$(mktemp -d)
leave() {
    "$BIN/dfsctl" dev down --dir "$dir/cluster" >/dev/null 2>&1 || true
    rm -rf "$dir"
}
trap leave EXIT

# Files of slightly more than three chunks. Flushes take longest, so they are less frequent.
cat >"$dir/fsx.toml" <<TOML
flen = 13000000
[opsize]
min = 1
max = 131072
[weights]
close_open = 0.3
invalidate = 1
mapread = 10
mapwrite = 10
read = 10
write = 10
truncate = 4
fsync = 0.3
fdatasync = 0.3
posix_fallocate = 1
punch_hole = 1
sendfile = 2
posix_fadvise = 1
copy_file_range = 4
TOML

# Range copies leave staging inodes behind, which keep overwritten chunks on disk until they are garbage-collected.
"$BIN/dfsctl" dev up --no-console --dir "$dir/cluster" --mount "$dir/mnt" --meta-arg=--gc-grace=5s >/dev/null
begun=$SECONDS
pids=()
for seed in "${seeds[@]}"; do
    mkdir "$dir/$seed"
    fsx -f "$dir/fsx.toml" -N "$operations" -S "$seed" -P "$dir/$seed" "$dir/mnt/file-$seed" >"$dir/$seed/out" 2>&1 &
    pids+=($!)
done
failed=
for i in "${!seeds[@]}"; do
    wait "${pids[$i]}" || {
        failed=1
        tail -n 40 "$dir/${seeds[$i]}/out" >&2
        note "fsx failed: scripts/suites/fsx.sh $operations ${seeds[$i]}"
    }
done
[ -z "$failed" ] || die "fsx read different data than it wrote"
note "fsx: ${#seeds[@]} times $operations operations in $((SECONDS - begun)) s"
