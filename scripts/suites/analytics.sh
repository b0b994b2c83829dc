#!/usr/bin/env bash
# Tests DuckDB, PyArrow, Polars and data loaders on a new cluster on this machine: their results, the recipes in
# docs/analytics.md, the bytes that a Parquet scan fetches, and queries during a leader election.
#
#   scripts/suites/analytics.sh
. "$(dirname "$0")/../lib/common.sh"

need can_mount
need_analytics_tools
need_toolchain
build --quiet --locked

dir=$(mktemp -d)
cleanup() {
    local mount
    for mount in "$dir"/mnt/*; do
        ! is_mounted "$mount" || umount --lazy --no-canonicalize "$mount" || fusermount3 -uz "$mount" || true
    done
    "$BIN/dfsctl" dev down --dir "$dir/cluster" >/dev/null 2>&1 || true
    rm -rf --one-file-system "$dir"
}
trap cleanup EXIT

# mount_as NAME OPTIONS: mounts the cluster at mnt/NAME.
mount_as() {
    mkdir -p "$dir/mnt/$1"
    mount.dfs "$dir/mnt/$1" -o "$2"
}

# check NAME ARGUMENT...: runs scripts/suites/analytics/NAME.py.
check() { timeout --verbose -k 5 120 "$PYTHON" "scripts/suites/analytics/$1.py" "${@:2}"; }

begun=$SECONDS
"$BIN/dfsctl" dev up --no-console -m 3 -s 3 --dir "$dir/cluster" >/dev/null
# shellcheck source=/dev/null # written by dfsctl
. "$dir/cluster/env"
PATH=$BIN:$PATH
mkdir -p "$dir"/var/{cache,tmp}

say "Results of the tools"
mount_as rw rw
mount_as ro ro
check round_trip "$dir/mnt/rw" "$dir/mnt/ro"

say "Recipes"
check recipes docs/analytics.md "$dir"

say "Bytes fetched by a scan of two columns"
metrics=127.0.0.1:$("$PYTHON" -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
mount_as cold "ro,direct_io,short_circuit=off,metrics_listen=$metrics"
check projection "$dir/mnt/rw" "$dir/mnt/cold" "$metrics"

say "Queries while the leader is killed"
mount_as stale ro,stale=5s
check failover "$dir/mnt/stale" "$dir/cluster"

note "analytics: all checks passed in $((SECONDS - begun)) s"
