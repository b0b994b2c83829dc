#!/usr/bin/env bash
# The benchmark: dfs with three replicas, the local file system and optionally a peer, in one run, because only
# ratios within one run are meaningful. A second table compares dfs with async_close to the peer's default settings.
#
#   scripts/bench.sh [--peer moosefs] [--ram] [--cleartext] [--smoke]
#
#   --peer moosefs   also MooseFS with three replicas, durable at close like dfs (needs root and Debian's packages)
#   --ram            on a 14 GiB RAM disk, to measure the systems and not the disk: three replicas soon saturate the
#                    single disk of a test machine
#   --cleartext      also dfs with --data-encryption off
#   --smoke          a short run that checks the script; does not update docs/benchmarks.md
. "$(dirname "$0")/lib.sh"

peer=
smoke=
cleartext=
place=disk
while [ $# -gt 0 ]; do
    case $1 in
    --peer) peer=${2:?--peer needs a name} && shift ;;
    --ram) place=ram ;;
    --cleartext) cleartext=1 ;;
    --smoke) smoke=--smoke ;;
    -h | --help) sed -n '2,11s/^# \{0,1\}//p' "$0" && exit ;;
    *) die "unknown option $1; see $0 --help" ;;
    esac
    shift
done
[ -z "$peer" ] || [ "$peer" = moosefs ] || die "known peers: moosefs"
[ "$(id -u)" = 0 ] || die "cold measurements need root to drop the page cache"
need_toolchain
can_mount || die "the benchmark needs FUSE"
need_pkg mkfs.ext4 e2fsprogs
need_pkg sqlite3 sqlite3
build_all

base=$(mktemp -d -p /var/tmp --suffix=.dfs-bench)
cleanup() {
    "$BIN/dfsctl" dev down --dir "$base/fs/dfs" >/dev/null 2>&1 || true
    [ -z "$peer" ] || scripts/peers/moosefs.sh stop "$base/fs/peer" || true
    drop_disk || true
    rm -rf "$base"
}
trap cleanup EXIT

# Each system gets its own disk. For a smoke test, a plain directory is enough.
fresh() {
    if [ -n "$smoke" ]; then
        rm -rf --one-file-system "$base/fs"
        mkdir "$base/fs"
    else
        fresh_disk "$base/fs" 14 "$place"
    fi
}

measure() {
    local name=$1
    shift
    say "$name"
    "$BIN/dfs-bench" run --name "$name" $smoke "$@" | tee "$base/$name.json"
}

# measure_dfs NAME DATA_ENCRYPTION MOUNT_OPTIONS [OPTION...]: the remaining options are for dfs-bench.
measure_dfs() {
    local name=$1 encryption=$2 options=$3 ctl=$BIN/dfsctl
    shift 3
    fresh
    "$ctl" dev up -m 1 -s 3 --dir "$base/fs/dfs" --mount "$base/fs/mnt" --mount-opt "$options" \
        --data-encryption "$encryption" >/dev/null
    measure "$name" --dir "$base/fs/mnt" --procs dfs-meta,dfs-storage,mount.dfs \
        --remount "'$ctl' dev stop mount --dir '$base/fs/dfs' && '$ctl' dev start mount --dir '$base/fs/dfs'" "$@"
    "$ctl" dev down --dir "$base/fs/dfs" >/dev/null
}

# measure_peer NAME yes|no [OPTION...]: the second argument says whether the peer syncs at close.
measure_peer() {
    local name=$1 sync=$2
    shift 2
    fresh
    PEER_SYNC=$sync scripts/peers/moosefs.sh start "$base/fs/peer"
    measure "$name" --dir "$base/fs/peer/mnt" --procs mfsmaster,mfschunkserver,mfsmount \
        --remount "'$ROOT/scripts/peers/moosefs.sh' remount '$base/fs/peer'" "$@"
    scripts/peers/moosefs.sh stop "$base/fs/peer"
}

measure_dfs dfs on rw
measure_dfs dfs-async-close on async_close --tree-only
durable=("$base/dfs.json")
relaxed=("$base/dfs-async-close.json" "$base/dfs.json")

if [ -n "$cleartext" ]; then
    measure_dfs dfs-cleartext off rw
    durable+=("$base/dfs-cleartext.json")
fi

if [ -n "$peer" ]; then
    measure_peer moosefs yes
    measure_peer moosefs-default no --tree-only
    durable+=("$base/moosefs.json")
    relaxed+=("$base/moosefs-default.json")
fi

fresh
mkdir "$base/fs/local"
measure ext4 --dir "$base/fs/local"
durable+=("$base/ext4.json")

say "Comparison (ratio: the first column divided by the other)"
{
    "$BIN/dfs-bench" table "${durable[@]}"
    echo
    "$BIN/dfs-bench" table "${relaxed[@]}"
} | tee "$base/table.md"

if [ -z "$smoke" ]; then
    {
        # shellcheck disable=SC2016 # backquotes of Markdown
        printf '%s, kernel %s, %s cores; one run of `scripts/bench.sh%s`, medians of three, MB = 10^6 bytes.\n\n' \
            "$(date -u +%Y-%m-%d)" "$(uname -r)" "$(nproc)" "${peer:+ --peer $peer}${cleartext:+ --cleartext}$([ "$place" = disk ] || echo " --ram")"
        cat "$base/table.md"
    } >"$base/section.md"
    awk -v section="$base/section.md" -v place="$place" '
        $0 == "<!-- bench:" place ":begin -->" {
            print; print ""; while ((getline line < section) > 0) print line; print ""; skip = 1; next
        }
        $0 == "<!-- bench:" place ":end -->" { skip = 0 }
        !skip { print }' docs/benchmarks.md >"$base/benchmarks.md"
    grep -q "^$(head -n 1 "$base/section.md" | cut -c1-40)" "$base/benchmarks.md" || die "docs/benchmarks.md has no section for these results"
    cp "$base/benchmarks.md" docs/benchmarks.md
    note "written to docs/benchmarks.md"
fi
