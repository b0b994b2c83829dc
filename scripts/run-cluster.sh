#!/usr/bin/env bash
# A cluster in containers, from the programs built here, set up with `dfsctl init` and `dfsctl join`.
#
#   scripts/run-cluster.sh [-m METAS] [-s STORAGES] [-c] up [-d] [--build]
#   scripts/run-cluster.sh down [-v] | logs [-f] [NAME...] | status
#
#   -m N      metadata nodes dfs-meta-1.. (default 3)         up       start, wait until the cluster is ready
#   -s N      storage nodes dfs-storage-1.. (default 3)       -d       leave it running in the background
#   -c        a container dfs-client with a mount             --build  build the programs and the image first
#             at /mnt/dfs                                     down -v  remove the volumes with the data as well
#
# The base image is debian or ubuntu of this machine's release, so that the programs find the C library that they were built
# with: a local image if there is one, else a pulled one, else one created with debootstrap.
. "$(dirname "$0")/lib/common.sh"
. scripts/lib/base-image.sh

usage() { sed -n '2,15s/^# \{0,1\}//p' "$0"; }

metas=3
storages=3
client=
while getopts m:s:ch flag; do
    case $flag in
    m) metas=$OPTARG ;;
    s) storages=$OPTARG ;;
    c) client=1 ;;
    h) usage && exit ;;
    *) usage >&2 && exit 2 ;;
    esac
done
shift $((OPTIND - 1))
verb=${1:-}
[ -n "$verb" ] || { usage >&2 && exit 2; }
shift
for number in "$metas" "$storages"; do
    [[ $number =~ ^[1-9][0-9]?$ ]] || die "-m and -s take a number from 1 to 99, not $number"
done

case $metas in
1 | 3 | 5) ;;
*) die "-m takes 1, 3 or 5, not $metas: that many metadata nodes form a cluster" ;;
esac
replication=$((storages < 3 ? storages : 3))

work=${DFS_CLUSTER_DIR:-$TARGET/cluster}
image=dfs:local
project=dfs
mount_in_client=/mnt/dfs

compose() { "${COMPOSE[@]}" --project-name "$project" --file "$work/docker-compose.yml" "$@"; }

meta_addresses() {
    local i list=
    for i in $(seq "$metas"); do list+=,dfs-meta-$i:4001; done
    printf %s "${list#,}"
}

# credentials ROLE: the file that `dfsctl init` or `dfsctl join` writes last into a container's volume.
credentials() {
    case $1 in
    meta | storage) printf /data/var/lib/dfs/%s.pem "$1" ;;
    *) printf /data/etc/dfs/%s.pem "$1" ;;
    esac
}

# ---- the image of the programs

make_image() {
    say "Building the programs"
    need_toolchain
    build --locked
    find_base
    say "Building the image $image from $base"
    local context=$work/image program
    rm -rf "$context"
    mkdir -p "$context/bin"
    for program in dfs-meta dfs-storage mount-dfs dfsctl; do
        # Stripping keeps the image small.
        if have strip; then strip -o "$context/bin/$program" "$BIN/$program"; else cp "$BIN/$program" "$context/bin/"; fi
    done
    ln -s mount-dfs "$context/bin/mount.dfs"
    cat >"$context/Dockerfile" <<DOCKERFILE
FROM $base
COPY bin/ /usr/local/bin/
WORKDIR $mount_in_client
WORKDIR /
DOCKERFILE
    docker build --quiet --tag "$image" "$context" >"$work/build.log" 2>&1 || die "docker build failed: $(tail -n 5 "$work/build.log")"
    docker run --rm --network none "$image" dfsctl --version >/dev/null ||
        die "programs built here do not run in $base: is its C library older than this machine's?"
}

# ---- the compose file

# service NAME: prints the part that all services have in common.
service() {
    cat <<YAML
  $1:
    image: $image
    container_name: $1
    hostname: $1
    restart: unless-stopped
    stop_grace_period: 15s
    networks: [dfs]
YAML
}

# once_joined ROLE COMMAND: prints the command of a container that waits until it has joined the cluster.
once_joined() {
    printf '    command: [sh, -c, "until [ -e %s ]; do sleep 0.1; done; exec %s"]\n' "$(credentials "$1")" "$2"
}

write_compose() {
    local i
    {
        printf 'services:\n'
        for i in $(seq "$metas"); do
            service "dfs-meta-$i"
            once_joined meta "dfs-meta --config /data/etc/dfs/meta.toml --replication $replication"
            printf '    volumes: ["meta-%s:/data"]\n' "$i"
            [ "$i" != 1 ] || printf '    environment: {DFS_CREDENTIALS: %s}\n' "$(credentials admin)"
        done
        for i in $(seq "$storages"); do
            service "dfs-storage-$i"
            once_joined storage "dfs-storage --config /data/etc/dfs/storage.toml"
            printf '    volumes: ["storage-%s:/data"]\n' "$i"
        done
        if [ -n "$client" ]; then
            service dfs-client
            once_joined client "mount.dfs $mount_in_client -f -o allow_other"
            cat <<YAML
    volumes: ["client:/data"]
    environment: {DFS_CREDENTIALS: $(credentials client)}
    devices: ["/dev/fuse:/dev/fuse"]
    cap_add: [SYS_ADMIN]
    security_opt: ["apparmor:unconfined"]
YAML
        fi
        printf 'networks:\n  dfs: {}\nvolumes:\n'
        for i in $(seq "$metas"); do printf '  meta-%s: {}\n' "$i"; done
        for i in $(seq "$storages"); do printf '  storage-%s: {}\n' "$i"; done
        printf '  client: {}\n'
    } >"$work/docker-compose.yml"
}

# ---- waiting

in_cluster() { docker exec dfs-meta-1 dfsctl --meta "$(meta_addresses)" "$@"; }

alive() { in_cluster node list --json 2>/dev/null | grep -oE '"state": ?"alive"' | wc -l || true; }

# wait_for SECONDS WHAT COMMAND...
wait_for() {
    local limit=$((SECONDS + $1)) what=$2
    shift 2
    until "$@"; do
        if [ $SECONDS -ge $limit ]; then
            compose ps >&2 || true
            compose logs --tail=15 >&2 || true
            die "$what: timed out; see scripts/run-cluster.sh logs"
        fi
        sleep 0.3
    done
}

all_voters() { [ "$(in_cluster status --json 2>/dev/null | grep -oE '"role": ?"(leader|follower)"' | wc -l)" -ge "$1" ]; }
all_alive() { [ "$(alive)" -ge "$storages" ]; }
mount_responds() { docker exec dfs-client timeout 5 sh -c "mountpoint -q $mount_in_client && ls $mount_in_client" >/dev/null 2>&1; }

# ---- init and join

has_joined() { docker exec "$1" test -e "$(credentials "$2")"; }

# join CONTAINER ROLE [OPTION...]: the token travels through a pipe, so that `ps` does not show it.
join() {
    local container=$1 role=$2
    shift 2
    ! has_joined "$container" "$role" || return 0
    in_cluster token create --role "$role" --ttl 5m 2>/dev/null |
        docker exec -i "$container" dfsctl join - --root /data --name "${container#dfs-}" "$@" >/dev/null ||
        die "$container cannot join the cluster; see scripts/run-cluster.sh logs"
}

join_all() {
    local i
    has_joined dfs-meta-1 meta || docker exec dfs-meta-1 dfsctl init --root /data --name meta-1 --advertise dfs-meta-1 >/dev/null
    for i in $(seq "$metas"); do
        join "dfs-meta-$i" meta --advertise "dfs-meta-$i"
        # The other containers learn the addresses of the voters when they join.
        wait_for 60 "$i metadata nodes are voters" all_voters "$i"
    done
    for i in $(seq "$storages"); do join "dfs-storage-$i" storage --advertise "dfs-storage-$i" --rack "rack-$i"; done
    [ -z "$client" ] || join dfs-client client
}

up() {
    local detach='' make=''
    while [ $# -gt 0 ]; do
        case $1 in
        -d) detach=1 ;;
        --build) make=1 ;;
        *) die "up takes -d and --build, not $1" ;;
        esac
        shift
    done
    mkdir -p "$work"
    if [ -n "$make" ] || ! docker image inspect "$image" >/dev/null 2>&1; then make_image; fi
    [ -z "$client" ] || [ -c /dev/fuse ] || die "a client container needs /dev/fuse: modprobe fuse"
    write_compose
    ((replication == 3)) || note "$storages storage nodes cannot hold 3 replicas: replication is $replication"
    say "Starting $metas metadata and $storages storage containers${client:+ and a client}"
    compose up -d --remove-orphans
    join_all
    wait_for 60 "$storages storage nodes are alive" all_alive
    in_cluster wait replicated --timeout 60s
    [ -z "$client" ] || wait_for 30 "the client's mount responds" mount_responds
    # Exit code 9 is health WARN, which does not prevent using the cluster.
    in_cluster status || [ $? = 9 ]
    say "The cluster is running"
    [ -z "$client" ] || note "files              docker exec -it dfs-client ls $mount_in_client"
    note "health             docker exec dfs-meta-1 dfsctl status"
    note "stop               scripts/run-cluster.sh down"
    [ -n "$detach" ] || exec "${COMPOSE[@]}" --project-name "$project" --file "$work/docker-compose.yml" logs -f
}

need_docker
case $verb in
up) up "$@" ;;
down | logs)
    [ -f "$work/docker-compose.yml" ] || die "no cluster was started from here ($work is empty)"
    if ! compose "$verb" "$@"; then
        of_project=label=com.docker.compose.project=$project
        [ "$verb" = down ] && [ -z "$(docker ps -aq --filter "$of_project")" ] || die "docker compose $verb failed, see above"
        # Docker sometimes keeps a network whose containers are gone, and compose then stops before it removes the
        # volumes. A cluster that is started again reuses this network.
        [[ " $* " != *" -v "* ]] || docker volume ls -q --filter "$of_project" | xargs -r docker volume rm >/dev/null
        note "all containers are removed; their empty network goes when Docker is restarted"
    fi
    ;;
status) docker exec dfs-meta-1 dfsctl status "$@" ;;
*) usage >&2 && exit 2 ;;
esac
