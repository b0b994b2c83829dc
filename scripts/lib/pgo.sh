#!/usr/bin/env bash
# Records the profile for profile-guided optimization (PGO) of the Cargo profile `dist`. Run by build_packages in common.sh.
#
#   scripts/lib/pgo.sh LLVM_PROFDATA OUTPUT
#
# A request runs through a thousand pages of code once, so it mostly waits for the instruction cache. With a profile, the
# compiler keeps the code that runs apart from the code that handles errors. Code that the workload below never runs is
# optimized for size, so the workload should touch every path on which speed matters.
BUILD_PROFILE=dist
. "$(dirname "$0")/common.sh"

llvm_profdata=$1
output=$2
instrumented=$TARGET/instrumented
programs=$instrumented/dist
raw=$instrumented/profiles

# with_mount OPTIONS COMMAND...: runs COMMAND in a new mount, which has empty caches. The mount runs in the foreground,
# because it writes its profile only when it exits.
with_mount() {
    local deadline=$((SECONDS + 60))
    "$programs/mount-dfs" "$work/mnt" --foreground -o "$1" 2>>"$work/mount.log" &
    mount_pid=$!
    until is_mounted "$work/mnt"; do
        kill -0 $mount_pid && [ $SECONDS -lt $deadline ] || die "cannot mount the cluster: $(tail "$work/mount.log")"
        sleep 0.1
    done
    cd "$work/mnt"
    "${@:2}"
    sync .
    cd "$ROOT"
    kill $mount_pid
    wait $mount_pid
    mount_pid=
}

# write_files DIRECTORY
write_files() {
    mkdir "$1"
    cp -a "$ROOT"/{dfs-*,docs,tests} "$1/"
    tar -C "$ROOT" -c crates | tar -C "$1" -x
    head -c 256M /dev/urandom >"$1/large"
    for block in $(seq 200); do
        dd if=/dev/urandom of="$1/large" bs=4k count=1 seek=$((block * 41)) conv=notrunc,fsync status=none
        echo "line $block" | dd of="$1/log" oflag=append conv=notrunc,fsync status=none
    done
}

read_files() {
    for block in $(seq 500); do
        dd if=first/large of=/dev/null bs=$((block % 4 ? 4 : 128))k count=1 skip=$((block * 613 % 2000)) status=none
    done
    ls -lR first >/dev/null
    find second -type f -print0 | xargs -0 -P 4 -n 100 cat >/dev/null
    tar -c first | cksum >/dev/null
}

move_and_remove_files() {
    find first/crates -type f -print0 | xargs -0 -P 4 -I {} mv {} {}.old
    chmod -R go-rwx first/docs
    rm -r first
}

cleanup() {
    cd "$ROOT"
    [ -z "$mount_pid" ] || { kill "$mount_pid" && wait "$mount_pid"; } || true
    "$programs/dfsctl" dev down --dir "$work/cluster" >/dev/null 2>&1 || true
    rm -rf --one-file-system "$work"
}

say "Building instrumented programs"
# The features must be those of the final build, because they are part of the names of the functions.
with_rustc_flag "-Cprofile-generate=$raw" cargo build --profile dist --target-dir "$instrumented" --locked \
    --features dfs-s3/gateway --bin dfs-meta --bin dfs-storage --bin mount-dfs --bin dfsctl
# A new profile makes the compiler build everything again.
if [ -e "$output" ] && [ -z "$(find "$programs"/{dfs-meta,dfs-storage,mount-dfs} scripts/lib/pgo.sh -newer "$output")" ]; then
    exit
fi

say "Recording a profile"
# The build scripts have written profiles too.
rm -rf "$raw"
unset "${!DFS_@}"
work=$(mktemp -d -p /var/tmp --suffix=.dfs-pgo)
mount_pid=
trap cleanup EXIT
mkdir "$work/mnt"
"$programs/dfsctl" dev up --dir "$work/cluster" --meta-nodes 3 --storage-nodes 4 --no-console >/dev/null
# shellcheck source=/dev/null # written by dfsctl
. "$work/cluster/env"
with_mount short_circuit=off write_files first
with_mount write_behind write_files second
with_mount short_circuit=off read_files
with_mount ro read_files
"$programs/dfsctl" policy set /second --erasure 2+1 --erasure-after 1s --yes >/dev/null 2>"$work/policy.log" || die "$(cat "$work/policy.log")"
with_mount short_circuit=off move_and_remove_files
"$programs/dfsctl" wait encoded --timeout 5m >/dev/null
"$programs/dfsctl" dev down --dir "$work/cluster" >/dev/null
# The next run would take a partial file for a current profile.
"$llvm_profdata" merge --output "$output.partial" "$raw"
mv "$output.partial" "$output"
