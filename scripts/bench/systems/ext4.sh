#!/usr/bin/env bash
# The local file system as a reference for scripts/bench.sh, with the interface of the peer scripts.
#
#   scripts/bench/systems/ext4.sh install | start DIR | remount DIR | stop DIR
. "$(dirname "$0")/../../lib/common.sh"

case ${1:-} in
start) mkdir -p "${2:?expected a directory}/mnt" ;;
install | remount | stop) ;;
*) die "unknown verb ${1:-}; expected install, start, remount or stop" ;;
esac
