#!/usr/bin/env bash
# Runs real clusters under load while many kinds of faults occur. Each process has its own machine (a network
# namespace). Afterwards the cluster must recover, and everything acknowledged must be present and unchanged. Needs root
# and FUSE.
#
#   scripts/suites/chaos.sh MINUTES [--seed S] [--round SECONDS] [--rounds PER_CLUSTER] [--gray | --copies] [--quiet]
#
# --gray injects gray faults instead, one at a time: silent nodes, slow or frozen mounts, and a full cluster. Healthy
# mounts must then get no error. --copies adds a mirror and a backup schedule, and damages their data too.
#
# S determines the schedule of faults of the first round, S+1 that of the second, and so on. The schedule is printed.
# Exit code 0: all guarantees held. 3: some were violated; logs and data are kept, and the command to repeat the run is
# printed.
: "${BUILD_PROFILE:=checked}"
. "$(dirname "$0")/../lib/common.sh"

[ $# -gt 0 ] || die "usage: scripts/suites/chaos.sh MINUTES [--seed S]"
[ "$(id -u)" = 0 ] || die "network namespaces and loop mounts need root: sudo scripts/suites/chaos.sh $*"
need can_mount
need_toolchain
need_pkg ip iproute2
need_pkg mkfs.ext4 e2fsprogs
need_pkg mount mount
build_all --quiet
exec "$BIN/dfs-chaos" run "$@"
