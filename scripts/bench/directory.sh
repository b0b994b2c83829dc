# shellcheck shell=bash disable=SC2154,SC2034 # scripts/bench.sh sets and reads the variables
# A directory with very many entries: the time to list the first ones and all of them, and the memory of the mount.
# Sourced by scripts/bench.sh.
#
# The cluster is on a RAM disk. The measured operations do not wait for a disk, but filling the directory would.

supported_systems=(dfs-default)
default_systems=(dfs-default)

# Uses several mounts, because on each the kernel creates only one entry of a directory at a time.
fill() {
    local mounts=4 i pid fillers=()
    # shellcheck source=/dev/null # written by dfsctl
    . "$dir/cluster/env"
    mkdir "$dir/mnt/big"
    for i in $(seq $mounts); do
        mkdir "$dir/mnt-$i"
        "$BIN/mount.dfs" "$dir/mnt-$i"
        (cd "$dir/mnt-$i/big" && seq -f "entry-$i-%08.0f" $((entries / mounts)) | xargs -n 5000 mkdir) &
        fillers+=($!)
    done
    for pid in "${fillers[@]}"; do wait "$pid"; done
    for i in $(seq $mounts); do umount "$dir/mnt-$i"; done
}

# Prints the resident memory of the mount's supervisor and server, in MiB.
mount_memory() {
    ps -o rss= -p "$(pgrep -d , -f "mount.dfs .*$dir/mnt ")" | awk '{ sum += $1 } END { print int(sum / 1024) }'
}

# millis COMMAND...: prints the duration of the command.
millis() {
    local begin=${EPOCHREALTIME/./}
    "$@" >/dev/null
    echo $(((${EPOCHREALTIME/./} - begin) / 1000))
}

# `head` ends before `ls`, which then fails.
list_first() { head -n 1 < <(ls -f "$dir/mnt/big" 2>/dev/null); }

run_benchmark() {
    local run begun=$SECONDS before first all
    [ "$scale" = full ] || entries=400
    start_system dfs-default 8 ram
    say "Filling a directory with $entries entries"
    fill
    note "$((SECONDS - begun)) s"
    for run in $(seq "$runs"); do
        remount_system
        before=$(mount_memory)
        first=$(millis list_first)
        all=$(millis find "$dir/mnt/big" -maxdepth 1)
        note "$run: ls -f | head -1: $first ms; find, all entries: $all ms; the mount has $(mount_memory) MiB, and had $before"
    done
    stop_system
}
