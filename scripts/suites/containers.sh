#!/usr/bin/env bash
# shellcheck disable=SC2016 # the scripts in single quotes run in the client container
# End-to-end test of the cluster in containers: starts it, writes and reads through the client's mount, kills a storage
# container and a metadata container, and stops the cluster. Needs a Docker engine and /dev/fuse.
. "$(dirname "$0")/../lib/common.sh"

need_docker
# At the end, everything with this project name is removed. In CI it can only be left over from an earlier run.
of_project=label=com.docker.compose.project=dfs
if [ -n "$(docker ps -aq --filter "$of_project"; docker volume ls -q --filter "$of_project")" ]; then
    in_ci ||
        die "there is a cluster in containers, which this test would remove with its data: \`scripts/run-cluster.sh down -v\` does that"
    docker ps -aq --filter "$of_project" | xargs -r docker rm -f >/dev/null
    docker volume ls -q --filter "$of_project" | xargs -r docker volume rm >/dev/null
fi
trap 'scripts/run-cluster.sh down -v >/dev/null 2>&1 || true' EXIT

client() { docker exec dfs-client "$@"; }
# Only this container has the administrator's credentials.
meta() { docker exec dfs-meta-1 dfsctl "$@"; }

scripts/run-cluster.sh -m 3 -s 4 -c up -d --build

say "Writing and reading through the client's mount"
client sh -c 'head -c 20000000 /dev/urandom >/tmp/in && cp /tmp/in /mnt/dfs/random && cmp /tmp/in /mnt/dfs/random'
client sh -c 'cp -a /usr/bin /mnt/dfs/bin && diff -r --no-dereference /usr/bin /mnt/dfs/bin'
client sh -c 'test "$(sha256sum </tmp/in)" = "$(dfsctl cat /random | sha256sum)"'

say "Checking that the client's credential is not an administrator's"
client dfsctl node list >/dev/null
denied=$(client dfsctl token list 2>&1) && die "a client may list the join tokens"
[[ $denied == *"role admin"* ]] || die "the denial does not name the role: $denied"

say "Restarting a storage container while files are written and read"
client sh -c 'i=0; while [ $i -lt 1000 ]; do cp /tmp/in /mnt/dfs/busy && cmp /tmp/in /mnt/dfs/busy || exit 1; i=$((i+1)); [ ! -e /tmp/enough ] || exit 0; done' &
busy=$!
docker restart -t 5 dfs-storage-2 >/dev/null
docker kill dfs-storage-3 >/dev/null
docker wait dfs-storage-3 >/dev/null
docker start dfs-storage-3 >/dev/null
client touch /tmp/enough
wait "$busy" || die "a process on the mount saw an error while storage containers restarted"

say "Killing the metadata leader's container"
# The repair is still in progress, so status returns an error code.
leader=$({ meta status --json 2>/dev/null || true; } | grep -oE '"leader": ?"meta-[0-9]+"' | head -1 | grep -oE 'meta-[0-9]+')
docker kill "dfs-$leader" >/dev/null
client sh -c 'cp /tmp/in /mnt/dfs/after && cmp /tmp/in /mnt/dfs/after'
docker start "dfs-$leader" >/dev/null

say "Restarting the client and verifying all files"
meta wait replicated --timeout 60s
docker restart -t 10 dfs-client >/dev/null
for _ in $(seq 100); do
    ! client mountpoint -q /mnt/dfs 2>/dev/null || break
    sleep 0.2
done
client sh -c 'cmp /tmp/in /mnt/dfs/random && cmp /tmp/in /mnt/dfs/after && diff -r --no-dereference /usr/bin /mnt/dfs/bin' ||
    die "files differ after the restart of the client"

say "Stopping the cluster"
scripts/run-cluster.sh down -v
trap - EXIT
! docker ps -a --format '{{.Names}}' | grep -E '^dfs-(meta|storage|client)' || die "containers are left behind"
note "the cluster in containers works"
