#!/usr/bin/env bash
# Measures a metadata node: memory per single-chunk file, command rates and start-up time, for the state machine alone
# and for a real node. With a million files or more, fails if a file needs more than 600 bytes.
#
#   scripts/meta-memory.sh [FILES] [--peer moosefs]     default: 1,000,000 files, some minutes
#
#   --peer moosefs   also measure the MooseFS master, over the second 100,000 files created (needs root)
. "$(dirname "$0")/lib.sh"

FILE_BYTES_MAX=600
files=1000000
peer=
while [ $# -gt 0 ]; do
    case $1 in
    --peer) peer=${2:?--peer needs a name} && shift ;;
    -h | --help) sed -n '2,7s/^# \{0,1\}//p' "$0" && exit ;;
    [0-9]*) files=$1 ;;
    *) die "unknown option $1; see $0 --help" ;;
    esac
    shift
done
[ -z "$peer" ] || [ "$peer" = moosefs ] || die "known peers: moosefs"
need_toolchain
have python3 || need_pkg python3 python3
# Builds the whole workspace, so that the dependencies that are already built can be reused.
[ -n "${NO_BUILD:-}" ] || cargo build --quiet --profile "$BUILD_PROFILE" --locked --workspace --bins --example memory

base=$(mktemp -d -p /var/tmp --suffix=.dfs-memory)
node=
cleanup() {
    [ -z "$node" ] || { kill -KILL "$node" && wait "$node"; } 2>/dev/null || true
    [ -z "$peer" ] || scripts/peers/moosefs.sh stop "$base/peer" || true
    rm -rf "$base"
}
trap cleanup EXIT

row() { printf '%-44s %10s\n' "$1" "$2"; }
resident() { awk '/^VmRSS/ { print $2 * 1024 }' "/proc/$1/status"; }

"$BIN/examples/memory" "$files" "$base/backup"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
me=(--name meta-1 --advertise "$address" --data-dir "$base/meta" --credentials "$base/meta.pem")
"$BIN/dfs-meta" restore --from "$base/backup" "${me[@]}" >/dev/null
begun=$EPOCHREALTIME
"$BIN/dfs-meta" "${me[@]}" --listen "$address" >"$base/log" 2>&1 &
node=$!
until "$BIN/dfsctl" --meta "$address" --credentials "$base/backup.pem" --deadline 1s ls / >/dev/null 2>&1; do
    kill -0 "$node" 2>/dev/null || die "the node exited: $(tail -n 3 "$base/log")"
    [ $((EPOCHSECONDS - ${begun%[.,]*})) -lt 600 ] || die "the node does not serve: $(tail -n 3 "$base/log")"
done
row "start-up time of a real node, s" "$(python3 -c "print(round($EPOCHREALTIME - $begun, 2))")"
each=$(($(resident "$node") / files))
row "resident memory per file, bytes" $each
# With fewer files, the memory of an empty node dominates.
[ "$files" -lt 1000000 ] || [ $each -le $FILE_BYTES_MAX ] || die "a file takes $each bytes of memory, more than $FILE_BYTES_MAX"

if [ -n "$peer" ]; then
    { kill -KILL "$node" && wait "$node"; } 2>/dev/null || true
    node=
    PEER_SYNC=no scripts/peers/moosefs.sh start "$base/peer"
    master=$(pgrep -f "mfsmaster.* -c $base/peer/etc/master.cfg" | head -n 1)
    # The first files are not measured, because they pay for tables that grow in large steps.
    make() {
        python3 - "$base/peer/mnt" "$1" <<'P'
import os, sys
from concurrent.futures import ProcessPoolExecutor
def make(number):
    folder = f"{sys.argv[1]}/directory-{number:06}"
    os.mkdir(folder)
    for i in range(1000):
        with open(f"{folder}/part-{number * 1000 + i:09}.bin", "wb") as file:
            file.write(b"x")
first = int(sys.argv[2])
with ProcessPoolExecutor(8) as pool:
    list(pool.map(make, range(first, first + 100)))
P
    }
    make 0
    before=$(resident "$master")
    make 100
    row "MooseFS master memory per file, bytes" $((($(resident "$master") - before) / 100000))
fi
