#!/usr/bin/env bash
# Checks the packages in target/debian, and follows docs/operations/install.md in containers that run systemd: three
# metadata nodes, four storage machines and a client. Run scripts/package.sh first.
#
#   scripts/suites/install.sh [--keep]     --keep leaves the containers running; the next run removes them
# shellcheck disable=SC2016 # the shells in the containers expand the quoted commands
. "$(dirname "$0")/../lib/common.sh"
. scripts/lib/base-image.sh

keep=
case $* in
"") ;;
--keep) keep=1 ;;
*) die "usage: scripts/suites/install.sh [--keep]" ;;
esac

page=docs/operations/install.md
packages=$TARGET/debian
work=$TARGET/test-install
# The name of the network, the label and the prefix of containers and images.
project=dfs-install
metas=(meta1 meta2 meta3)
storages=(storage1 storage2 storage3 storage4)
machines=("${metas[@]}" "${storages[@]}" client)

# on MACHINE COMMAND: runs a shell command as root, in the directory that contains the packages.
on() { timeout 300 docker exec --workdir /packages "$project-$1" bash -o pipefail -ec "$2"; }

# check DESCRIPTION MACHINE COMMAND
check() {
    note "$1"
    on "$2" "$3" >"$work/check.log" 2>&1 || die "$2: $3 failed: $(cat "$work/check.log")"
}

# eventually DESCRIPTION MACHINE COMMAND: like check, but retries for two minutes.
eventually() {
    local deadline=$((SECONDS + 120))
    until on "$2" "$3" >/dev/null 2>&1 || [ $SECONDS -ge $deadline ]; do sleep 1; done
    check "$@"
}

remove_containers() {
    docker ps -aq --filter "label=$project" | xargs -r docker rm --force --volumes >/dev/null
    docker volume ls -q --filter "name=^$project-" | xargs -r docker volume rm >/dev/null
    # Docker sometimes keeps a network whose containers are gone. The next run reuses it.
    docker network rm "$project" >/dev/null 2>&1 || true
}

finish() {
    local status=$? machine
    if [ $status != 0 ]; then
        for machine in "${machines[@]}"; do
            on "$machine" 'journalctl --no-pager' >"$work/$machine.journal" 2>&1 || true
        done
        note "the output of the commands and the journals are in $work"
    fi
    [ -n "$keep" ] || remove_containers
}

# Builds the image of a machine: the base system with systemd, and without the policy that keeps packages from starting
# services in containers. It has no package lists, so apt downloads nothing.
make_machine_image() {
    docker build --quiet --network host --tag "$project-machine" - >"$work/image.log" 2>&1 <<DOCKERFILE ||
FROM $base
RUN apt-get update && apt-get install -y --no-install-recommends systemd init-system-helpers curl \\
    && rm -rf /var/lib/apt/lists/* /usr/sbin/policy-rc.d && truncate -s 0 /etc/machine-id \\
    && systemctl mask getty.target systemd-binfmt.service systemd-modules-load.service systemd-sysctl.service
DOCKERFILE
        die "cannot build the image: $(tail -n 5 "$work/image.log")"
}

# Starts a machine. systemd needs CAP_SYS_ADMIN for the sandboxes of the units, and a writable view of its own cgroup.
boot() {
    docker run --detach --name "$project-$1" --hostname "$1" --label "$project" --network "$project" \
        --cap-add SYS_ADMIN --security-opt apparmor=unconfined --cgroupns private --device /dev/fuse \
        --tmpfs /run --tmpfs /run/lock --env container=docker \
        --volume /var/lib/dfs --volume /srv --volume "$packages:/packages:ro" "$project-machine" \
        sh -c 'umount -R /sys/fs/cgroup && mount -t cgroup2 cgroup2 /sys/fs/cgroup && exec /lib/systemd/systemd' >/dev/null
}

# follow PARAGRAPH MACHINE: runs the code block after the paragraph of the page that starts with **PARAGRAPH.**
follow() {
    local machine=$2 commands command placeholder
    mapfile -t commands < <(awk -v start="**$1.**" '
        index($0, start) == 1 { found = 1 }
        found && /^```/ { if (inside) exit; inside = 1; next }
        inside' "$page")
    ((${#commands[@]} >= 1 && ${#commands[@]} <= 3)) || die "$page has ${#commands[@]} commands under \"$1\", not 1 to 3"
    for command in "${commands[@]}"; do
        note "$machine# $command"
        for placeholder in "${!tokens[@]}"; do command=${command/$placeholder/${tokens[$placeholder]}}; done
        on "$machine" "$command" >>"$work/$machine.log" 2>&1 || die "the command failed: $(tail -n 10 "$work/$machine.log")"
    done
}

# token_for TEXT: prints the token of the join command that init printed below the line that contains TEXT.
token_for() {
    awk -v text="$1" 'index(previous, text) && $1 == "dfsctl" && $2 == "join" { print $3 } { previous = $0 }' \
        "$work/meta1.log" | grep . || die "dfsctl init printed no join command for a $1: see $work/meta1.log"
}

compgen -G "$packages/dfs-client_*.deb" >/dev/null || die "there are no packages in $packages; run scripts/package.sh"
[ -c /dev/fuse ] || die "/dev/fuse does not exist; run modprobe fuse"
need_pkg docker docker.io
need_pkg lintian lintian
need_pkg jq jq
timeout 20 docker info >/dev/null 2>&1 || die "the Docker engine does not respond; start dockerd, and let $(id -un) use it"
rm -rf "$work"
# The logs contain the tokens of the test cluster.
install -d -m 700 "$work"

say "lintian"
lintian --allow-root --fail-on error "$packages"/*.deb

find_base
say "Starting ${#machines[@]} machines from $base"
make_machine_image
remove_containers
trap finish EXIT
docker network inspect "$project" >/dev/null 2>&1 || docker network create "$project" >/dev/null
for machine in "${machines[@]}"; do boot "$machine"; done
for machine in "${machines[@]}"; do
    eventually "$machine has booted" "$machine" 'systemctl is-active multi-user.target'
done

say "Following $page"
declare -A tokens=()
follow "First metadata node" meta1
tokens[META_TOKEN]=$(token_for "metadata node")
tokens[STORAGE_TOKEN]=$(token_for "storage node")
tokens[CLIENT_TOKEN]=$(token_for "client")
for machine in "${metas[@]:1}"; do follow "Other metadata nodes" "$machine"; done
for machine in "${storages[@]}"; do follow "Storage nodes" "$machine"; done
follow "A second kind of disk" storage3
follow Clients client

say "Checking the cluster"
check "a file is written" client '
    [ "$(findmnt -no FSTYPE /mnt/dfs)" = fuse.dfs ]
    head -c 20M /dev/urandom >/root/data
    cp /root/data /mnt/dfs/data'
check "a new mount, through mount(8), reads it" client '
    umount /mnt/dfs
    [ ! -e /mnt/dfs/data ]
    mount -t dfs :/ /mnt/dfs
    cmp /root/data /mnt/dfs/data'
# count PATTERN COMMAND: the shell code that counts the matches in the JSON output of a dfsctl command.
count() { printf '%s' "\$(dfsctl --json $2 | grep -oE '$1' | wc -l)"; }
eventually "three metadata nodes are voters" meta1 \
    "dfsctl meta status; [ $(count '"role": ?"(leader|follower)"' 'meta status') = 3 ]
     [ $(count '"voter": ?false' 'meta status') = 0 ]"
eventually "five storage nodes are alive" meta1 "dfsctl node list; [ $(count '"state": ?"alive"' 'node list') = 5 ]"
eventually "health is OK" meta1 'dfsctl status'
cat "$work/check.log"

say "Checking the S3 gateway"
gateway_token=$(on meta1 'dfsctl token create --role s3')
check "the service starts" storage1 "
    dpkg -i dfs-s3_*.deb
    dfsctl join $gateway_token
    sed s/s3.example.net/storage1/ /usr/share/doc/dfs-s3/examples/s3.toml >/etc/dfs/s3.toml
    systemctl enable --now dfs-s3"
on meta1 'dfsctl ca show --pem' >"$work/ca.pem"
access_key=$(on meta1 'dfsctl s3 key create --json' | jq -r '.access_key_id + ":" + .secret_access_key')
docker cp --quiet "$work/ca.pem" "$project-client:/root/ca.pem"
eventually "it serves a file of the mount over HTTPS" client "
    mkdir -p /mnt/dfs/bucket
    cp /root/data /mnt/dfs/bucket/data
    curl --fail --silent --noproxy '*' --cacert /root/ca.pem --aws-sigv4 aws:amz:us-east-1:s3 --user $access_key \\
        --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' https://storage1:4090/bucket/data | cmp - /root/data"

say "Checking the worker"
check "the service starts" meta1 '
    dfsctl upload -r --file /etc/skel --name /origin
    dfsctl mirror token /replica | dfsctl mirror create /origin --to -
    systemctl enable --now dfs-worker'
eventually "it runs a scheduled mirror" client 'cmp /etc/skel/.profile /mnt/dfs/replica/.profile'

say "Checking the units"
for machine in meta1 storage1; do
    # Unknown settings are only warnings, so any output is a failure. The machines have no man command.
    check "systemd-analyze verify on $machine" "$machine" '
        systemd-analyze verify --man=no /usr/lib/systemd/system/dfs-* 2>&1 | tee /root/verify.log
        [ ! -s /root/verify.log ]'
done
check "the two storage units differ only in their names and files" storage1 '
    settings() { grep -vE "^(#|Description=|ExecStart=)" "/usr/lib/systemd/system/$1"; }
    diff <(settings dfs-storage.service) <(settings dfs-storage@.service)'
check "man pages and completion scripts are installed" meta1 '
    dpkg -L dfs-client dfs-meta >/root/files
    for name in dfsctl-meta-backup.1.gz mount.dfs.8.gz dfs-meta.8.gz _dfsctl dfsctl.fish; do
        grep "/$name$" /root/files
    done
    . /usr/share/bash-completion/completions/dfsctl
    COMP_WORDS=(dfsctl meta ba) COMP_CWORD=2
    _dfsctl dfsctl ba meta
    [ "${COMPREPLY[*]}" = backup ]'
check "no credentials are accessible to other users" meta1 \
    '[ "$(stat -c %a /etc/dfs/admin.pem /var/lib/dfs/meta.pem | sort -u)" = 600 ]'
check "the backup timer is running" meta1 'systemctl is-enabled dfs-meta-backup.timer; systemctl is-active dfs-meta-backup.timer'
check "the backup service writes a private backup and deletes the oldest" meta1 '
    install -d -m 700 /var/backups/dfs
    cd /var/backups/dfs
    touch dfs-meta-2000010{1..7}T000000Z.bak
    systemctl start dfs-meta-backup
    backups=(*)
    [ ${#backups[@]} = 7 ]
    [ ! -e dfs-meta-20000101T000000Z.bak ]
    [ "$(stat -c %a "${backups[6]}")" = 600 ]
    dfsctl meta backup --verify "${backups[6]}"'
check "it is skipped without admin credentials" meta2 'systemctl start dfs-meta-backup; [ ! -e /var/backups/dfs ]'

say "Checking upgrade and purge"
check "an upgrade restarts a running server" storage1 '
    before=$(systemctl show -P MainPID dfs-storage)
    dpkg -i dfs-client_*.deb dfs-storage_*.deb
    systemctl is-active dfs-storage
    [ "$(systemctl show -P MainPID dfs-storage)" != "$before" ]'
check "it also restarts the second storage node of a machine" storage3 '
    before=$(systemctl show -P MainPID dfs-storage@hdd)
    dpkg -i dfs-storage_*.deb
    after=$(systemctl show -P MainPID dfs-storage@hdd)
    [ "$after" != 0 ]
    [ "$after" != "$before" ]'
check "neither installation nor upgrade starts a server" client '
    dpkg -i dfs-storage_*.deb
    dpkg -i dfs-storage_*.deb
    [ "$(systemctl show -P ActiveState dfs-storage) $(systemctl show -P UnitFileState dfs-storage)" = "inactive disabled" ]'
for role in meta storage; do
    check "purging dfs-$role stops the server and keeps its data" "${role}3" "
        dpkg --purge dfs-$role dfs-client
        [ \$(systemctl show -P MainPID dfs-$role) = 0 ]
        ls /etc/dfs/$role.toml /var/lib/dfs/$role.pem /var/lib/dfs/$role/IDENTITY"
done
check "it also stops the second storage node" storage3 '[ "$(systemctl show -P MainPID dfs-storage@hdd)" = 0 ]'

say "Checking the tarball and the Dockerfile"
docker build --quiet --network host --file deploy/Dockerfile --build-arg "BASE=$base" --tag "$project-image" "$packages" \
    >"$work/image.log" 2>&1 || die "cannot build the image: $(tail -n 5 "$work/image.log")"
container=(--label "$project" --network "$project" -v "$project-config:/etc/dfs" -v "$project-state:/var/lib/dfs")
docker run --rm --interactive "${container[@]}" "$project-image" \
    dfsctl join - --name storage5 --advertise "$project-storage5" <<<"${tokens[STORAGE_TOKEN]}" >/dev/null
docker run --detach --name "$project-storage5" "${container[@]}" "$project-image" \
    dfs-storage --config /etc/dfs/storage.toml >/dev/null
eventually "a storage node in a container of that image joins" meta1 'dfsctl node list | grep storage5 | grep alive'

say "The installation test passed"
