#!/bin/bash
# Starts dfs-meta. With --join it never creates a cluster, so the option is omitted only until the new cluster first responds.
set -euo pipefail

[ -e /var/lib/dfs/creating ] || set -- --join "$DFS_META_ADDRS" --auto-add "$@"
exec dfs-meta "$@"
