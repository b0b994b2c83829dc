# shellcheck shell=bash
# A new file system for each measurement. Sourced by scripts/bench.sh.

# fresh_disk DIR SIZE ram|disk: mounts a new ext4 file system of SIZE GiB at DIR, in place of the previous one. It is in
# a file in memory or below /var/tmp. Each measurement needs a new one, because ext4 creates files much more slowly for
# minutes after many were deleted. The file below /var/tmp is fully allocated. If it were sparse, the underlying file
# system would have to allocate space at every sync, which a real disk does not do. The loop device bypasses the page
# cache of the underlying file system, which would otherwise hold everything twice.
FRESH_DIR=
FRESH_FILE=
FRESH_LOOP=
fresh_disk() {
    if [ "$3" = ram ]; then drop_disk; else release_disk; fi
    if [ -z "$FRESH_FILE" ]; then
        local below=/var/tmp free
        if [ "$3" = ram ]; then
            below=/dev/shm
            free=$(awk '/^MemAvailable:/ { print int($2 / 1048576) }' /proc/meminfo)
            [ "$free" -ge $(($2 + 4)) ] || die "a disk in memory needs $(($2 + 4)) GiB of free memory, this machine has $free"
        fi
        FRESH_FILE=$(mktemp -p $below --suffix=.dfs-disk)
        if [ "$3" = ram ]; then
            truncate -s "$2G" "$FRESH_FILE"
        else
            dd if=/dev/zero of="$FRESH_FILE" bs=4M count=$(($2 * 256)) oflag=direct status=none || die "not enough space for a disk of $2 GiB in $below"
        fi
    fi
    FRESH_DIR=$1
    FRESH_LOOP=$(losetup --find --show --direct-io=on "$FRESH_FILE")
    mkfs.ext4 -q -F -E lazy_itable_init=0,nodiscard "$FRESH_LOOP"
    mkdir -p "$FRESH_DIR"
    mount "$FRESH_LOOP" "$FRESH_DIR"
}

release_disk() {
    [ -n "$FRESH_LOOP" ] || return 0
    if is_mounted "$FRESH_DIR" && ! umount "$FRESH_DIR" 2>/dev/null; then
        umount -l "$FRESH_DIR"
        # A process may still use the file system and write to the file, so the file must not be reused.
        drop_file
    fi
    losetup -d "$FRESH_LOOP"
    FRESH_LOOP=
}

drop_file() {
    [ -z "$FRESH_FILE" ] || rm -f "$FRESH_FILE"
    FRESH_FILE=
}

drop_disk() {
    release_disk
    drop_file
}

# mount_hard_disk DIR SLOWDOWN: creates DIR, and mounts a new ext4 file system on a simulated hard disk there.
HARD_DISK_DIRS=()
mount_hard_disk() {
    local image=$1.image loop
    mkdir "$1"
    touch "$image"
    # A disk does not wait for a processor.
    nice -n -19 python3 -B scripts/bench/hard_disk.py "$image" "$2" &
    until [ -s "$image" ]; do
        kill -0 $! || die "cannot simulate a hard disk"
        sleep 0.1
    done
    HARD_DISK_DIRS+=("$1")
    loop=$(losetup --find --show "$image")
    local queue=/sys/block/${loop##*/}/queue
    echo mq-deadline >"$queue/scheduler"
    echo 8 >"$queue/nr_requests"
    echo 1 >"$queue/rotational"
    mkfs.ext4 -q -N 100000 -J size=64 -E lazy_itable_init=0,nodiscard "$loop"
    mount -o noatime "$loop" "$1"
    rmdir "$1/lost+found"
}

drop_hard_disks() {
    local dir
    for dir in "${HARD_DISK_DIRS[@]}"; do
        ! is_mounted "$dir" || umount --lazy "$dir"
        losetup --noheadings --output NAME --associated "$dir.image" | xargs --no-run-if-empty losetup --detach
        # The simulation ends when the loop device has closed the image.
        umount --lazy "$dir.image"
    done
    HARD_DISK_DIRS=()
}
