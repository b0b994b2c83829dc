#!/usr/bin/env bash
# Tests the web console in headless Chromium, on a new cluster on this machine.
#
#   scripts/suites/console.sh                      run the test
#   scripts/suites/console.sh --screenshots DIR    also save every page in DIR: light, dark and at phone width
. "$(dirname "$0")/../lib/common.sh"

options=()
if [ $# -gt 0 ]; then
    [ $# = 2 ] && [ "$1" = --screenshots ] || die "usage: scripts/suites/console.sh [--screenshots DIR]"
    # common.sh has left the caller's working directory.
    options=(--screenshots "$(cd "$OLDPWD" && realpath -m "$2")")
fi

need can_mount
need_browser_tools
need_pkg openssl openssl
need_toolchain
build --quiet --locked

dir=$(mktemp -d)
cleanup() {
    "$BIN/dfsctl" dev down --dir "$dir/cluster" >/dev/null 2>&1 || true
    rm -rf --one-file-system "$dir"
}
trap cleanup EXIT

begun=$SECONDS
# Short timeouts and small chunks, so that a failure is detected quickly and a small file has many chunks.
"$BIN/dfsctl" dev up -m 3 -s 5 --dir "$dir/cluster" --mount "$dir/mnt" --capacity 1G \
    --heartbeat-interval 500ms --suspect-timeout 3s --dead-timeout 6s --meta-arg=--chunk-size=256K >/dev/null
# shellcheck source=/dev/null # written by dfsctl
. "$dir/cluster/env"
PATH=$BIN:$PATH

timeout --verbose -k 5 900 "$PYTHON" -B scripts/suites/console/browser_test.py "$dir/cluster" "$dir/mnt" "${options[@]}"

note "console: all checks passed in $((SECONDS - begun)) s"
