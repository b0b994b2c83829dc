#!/usr/bin/env bash
# Measures how a real metadata node scales. The results are in docs/scaling.md.
#
#   scripts/suites/scale.sh [FILES]
#       Loads one-chunk files (default: 10,000,000, which needs 16 GB in TMPDIR or /var/tmp). Prints the rates, the time
#       of a restart, the cost of a request with 256 in flight, and the latency during a node death and a snapshot
#       transfer. Fails if dfs-meta reaches 600 MiB of memory with --cache-size 256M, or if the store takes more than
#       800 bytes per file.
#   scripts/suites/scale.sh --repair [SMALLER LARGER]
#       Repairs a dead storage node with 200,000 chunks and one with 2,000,000. Fails if the leader reads 20 % more records
#       per chunk of the larger one, or starts its repair a second later.
#   scripts/suites/scale.sh --peers [--nodes N] [--clients N]
#       Prints the leader's CPU time and memory with 1,000 idle storage nodes and 10,000 idle clients.
#   scripts/suites/scale.sh --readers [--clients N]
#       Prints the rate of a writer alone, and while 1,000 clients look into its directory every 2 s.
. "$(dirname "$0")/../lib/common.sh"

case ${1:-} in
-h | --help) sed -n '2,15s/^# \{0,1\}//p' "$0" && exit ;;
--repair | --peers | --readers) set -- "${1#--}" "${@:2}" ;;
'') set -- files 10000000 ;;
[0-9]*) set -- files "$@" ;;
*) die "unknown option $1; see $0 --help" ;;
esac
need_toolchain
build_all --quiet --locked

ulimit -n "$(ulimit -Hn)"
# /tmp is often in memory.
TMPDIR=${TMPDIR:-/var/tmp} exec "$BIN/dfs-scale" "$@"
