#!/usr/bin/env bash
# Checks the packages in target/debian, and follows docs/operations/install.md in containers that run systemd: from one
# machine to three, and a client. While programs write, it then reboots all machines, replaces a disk, and loses the first
# machine. Run scripts/package.sh first.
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
servers=(oak elm ash)
machines=("${servers[@]}" fir)
# The data disks of each server, as they appear there. Each is a loop device of this machine.
devices=(sdb sdc sdd)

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

# refused DESCRIPTION MACHINE COMMAND TEXT: checks that a command fails with a message that contains TEXT.
refused() {
    note "$1"
    ! on "$2" "$3" >"$work/check.log" 2>&1 || die "$2: $3 reported success: $(cat "$work/check.log")"
    grep -qF -e "$4" "$work/check.log" || die "$2: $3 did not mention \"$4\": $(cat "$work/check.log")"
}

remove_containers() {
    docker ps -aq --filter "label=$project" | xargs -r docker rm --force --volumes >/dev/null
    docker volume ls -q --filter "name=^$project-" | xargs -r docker volume rm >/dev/null
    # Docker sometimes keeps a network whose containers are gone. The next run tries again.
    docker network rm "$project" >/dev/null 2>&1 || true
    local image
    for image in "$work"/*.img; do
        [ -f "$image" ] || continue
        as_root losetup --noheadings --output NAME --associated "$image" | while read -r device; do
            as_root losetup --detach "$device"
        done
        rm "$image"
    done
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
RUN apt-get update && apt-get install -y --no-install-recommends systemd init-system-helpers curl e2fsprogs nftables \\
    && rm -rf /var/lib/apt/lists/* /usr/sbin/policy-rc.d && truncate -s 0 /etc/machine-id \\
    && systemctl mask getty.target systemd-binfmt.service systemd-modules-load.service systemd-sysctl.service
DOCKERFILE
        die "cannot build the image: $(tail -n 5 "$work/image.log")"
}

# Creates the network, and sets `prefix` to the first three numbers of its addresses. The machines must keep their addresses
# when they reboot, which Docker allows only in a subnet that was named explicitly. So Docker first chooses a free one.
create_network() {
    local subnet
    docker network create "$project" >/dev/null
    subnet=$(docker network inspect --format '{{(index .IPAM.Config 0).Subnet}}' "$project")
    docker network rm "$project" >/dev/null
    docker network create --subnet "$subnet" "$project" >/dev/null
    prefix=${subnet%.*}
}

# boot MACHINE NUMBER: starts a machine. systemd needs CAP_SYS_ADMIN for the sandboxes of the units, and a writable view of
# its own cgroup. As on a real machine, the mounts are shared, or an unmounted disk would stay busy in those sandboxes.
boot() {
    local disks=() device
    for device in "${devices[@]}"; do
        [[ " ${servers[*]} " == *" $1 "* ]] || break
        truncate --size 4G "$work/$1-$device.img"
        disks+=(--device "$(as_root losetup --find --show "$work/$1-$device.img"):/dev/$device")
    done
    docker run --detach --name "$project-$1" --hostname "$1" --label "$project" --network "$project" --ip "$prefix.1$2" \
        --network-alias "$1" --cap-add SYS_ADMIN --cap-add NET_ADMIN --security-opt apparmor=unconfined --cgroupns private \
        --device /dev/fuse "${disks[@]}" --tmpfs /run --tmpfs /run/lock --env container=docker --stop-signal SIGRTMIN+3 \
        --volume /var/lib/dfs --volume /var/log/journal --volume "$packages:/packages:ro" "$project-machine" \
        sh -c 'umount -R /sys/fs/cgroup && mount -t cgroup2 cgroup2 /sys/fs/cgroup && mount --make-rshared / &&
            exec /lib/systemd/systemd' >/dev/null
}

# Formats and mounts the disks of a server as the page advises. In a container, systemd ignores the lines of /etc/fstab that
# name a file in /dev, so these name links.
prepare_disks() {
    local number
    for number in 1 2 3; do
        on "$1" "
            mkfs.ext4 -q /dev/${devices[number - 1]}
            mkdir -p /disks /srv/disk$number
            ln -s /dev/${devices[number - 1]} /disks/$number
            echo '/disks/$number /srv/disk$number ext4 noatime,nofail 0 0' >>/etc/fstab
            systemctl daemon-reload
            systemctl start srv-disk$number.mount"
    done
}

# section FILE HEADING: prints the text between that heading of the second level and the next one.
section() { awk -v heading="## $2" '/^## / { inside = $0 == heading } inside' "$1"; }

# follow HEADING [MACHINE]: runs the commands of a section of the page, each on the machine of its prompt or else on MACHINE.
# The commands and their output are added to the file `transcript`, from which the page is updated.
follow() {
    local commands machine command placeholder
    mapfile -t commands < <(section "$page" "$1" | sed -n 's/^root@\([a-z]*\):~# /\1 /p')
    ((${#commands[@]} > 0)) || die "$page has no commands under \"$1\""
    for command in "${commands[@]}"; do
        machine=${2:-${command%% *}}
        command=${command#* }
        note "$machine# $command"
        echo "root@$machine:~# $command" >>"$work/transcript"
        for placeholder in "${!tokens[@]}"; do command=${command/$placeholder/${tokens[$placeholder]}}; done
        on "$machine" "$command" >>"$work/transcript" 2>&1 || die "the command failed: $(tail -n 10 "$work/transcript")"
        if [[ $command == "dfsctl init"* ]]; then
            tokens[META_TOKEN]=$(token_for "metadata node")
            tokens[STORAGE_TOKEN]=$(token_for "storage node")
            tokens[CLIENT_TOKEN]=$(token_for "client")
        fi
    done
}

# Starts a service that writes files to the mount, now and after each boot. It lists the files that it has closed without an
# error in /root/closed, with their checksums, and saves a checkpoint when it is stopped.
start_writer() {
    docker exec --interactive "$project-$1" tee /usr/local/bin/writer >/dev/null <<'WRITER'
#!/bin/sh
directory=$(mktemp -d "/mnt/dfs/writer-$(hostname)-XXXXXX") || exit
for number in $(seq 3000); do
    head -c $((number % 50 == 0 ? 5000000 : 20000)) /dev/urandom >/run/writer.data
    sum=$(sha256sum </run/writer.data)
    cp /run/writer.data "$directory/$number" && echo "${sum%-}$directory/$number" >>/root/closed
    sleep 0.3
done
WRITER
    docker exec --interactive "$project-$1" tee /etc/systemd/system/writer.service >/dev/null <<'UNIT'
[Unit]
RequiresMountsFor=/mnt/dfs
[Service]
ExecStart=sh /usr/local/bin/writer
ExecStop=-sh -c 'sleep 1; cp /etc/passwd /mnt/dfs/checkpoint-%H'
[Install]
WantedBy=multi-user.target
UNIT
    on "$1" 'touch /root/closed; systemctl daemon-reload; systemctl --quiet enable --now writer'
}

# expect_progress MACHINE...: checks that their writers close further files.
expect_progress() {
    local machine
    for machine in "$@"; do
        eventually "the writer on $machine goes on" "$machine" \
            "[ \$(wc -l </root/closed) -ge $(($(on "$machine" 'wc -l </root/closed') + 3)) ]"
    done
}

# save_closed MACHINE...: copies their lists of closed files to this machine.
save_closed() {
    local machine
    for machine in "$@"; do on "$machine" 'cat /root/closed' >"$work/$machine.closed"; done
}

# verify_closed READER: reads every file of the saved lists from the cluster, through a new mount.
verify_closed() {
    cat "$work"/*.closed | docker exec --interactive "$project-$1" tee /root/expected >/dev/null
    check "all $(cat "$work"/*.closed | wc -l) closed files are intact" "$1" '
        mkdir -p /mnt/verify
        mount.dfs /mnt/verify -o ro
        sed s,/mnt/dfs,/mnt/verify, /root/expected | sha256sum --check --quiet --strict
        umount /mnt/verify'
}

# token_for TEXT: prints the token of the join command that init printed below the line that contains TEXT.
token_for() {
    awk -v text="$1" 'index(previous, text) && $1 == "dfsctl" && $2 == "join" { print $3 } { previous = $0 }' \
        "$work/transcript" | grep . || die "dfsctl init printed no join command for a $1: see $work/transcript"
}

compgen -G "$packages/dfs-client_*.deb" >/dev/null || die "there are no packages in $packages; run scripts/package.sh"
[ -c /dev/fuse ] || die "/dev/fuse does not exist; run modprobe fuse"
need_pkg docker docker.io
need_pkg lintian lintian
need_pkg jq jq
need_pkg losetup mount
timeout 20 docker info >/dev/null 2>&1 || die "the Docker engine does not respond; start dockerd, and let $(id -un) use it"
remove_containers
rm -rf "$work"
# The logs contain the tokens of the test cluster.
install -d -m 700 "$work"

say "lintian"
lintian --allow-root --fail-on error "$packages"/*.deb

find_base
say "Starting ${#machines[@]} machines from $base"
make_machine_image
trap finish EXIT
create_network
for number in "${!machines[@]}"; do boot "${machines[number]}" $((number + 1)); done
for machine in "${machines[@]}"; do
    eventually "$machine has booted" "$machine" 'systemctl is-active multi-user.target'
done
for machine in "${servers[@]}"; do prepare_disks "$machine"; done

say "Following $page"
declare -A tokens=()
follow "The first machine"
check "one machine is healthy" oak 'dfsctl status'
start_writer oak
expect_progress oak
follow "The second and third machine"
follow "The second and third machine" ash
follow "Three replicas"
follow "More machines"

say "Checking the cluster"
check "a file is written" fir '
    [ "$(findmnt -no FSTYPE /mnt/dfs)" = fuse.dfs ]
    head -c 20M /dev/urandom >/root/data
    cp /root/data /mnt/dfs/data'
check "a new mount, through mount(8), reads it" fir '
    umount /mnt/dfs
    [ ! -e /mnt/dfs/data ]
    mount -t dfs :/ /mnt/dfs
    cmp /root/data /mnt/dfs/data'
check "the mount logs to the journal" fir 'journalctl --identifier mount.dfs --quiet | grep .'
# count PATTERN COMMAND: the shell code that counts the matches in the JSON output of a dfsctl command.
count() { printf '%s' "\$(dfsctl --json $2 | grep -oE '$1' | wc -l)"; }
# join has verified these, so nothing is left to wait for.
check "three metadata nodes are voters" oak \
    "dfsctl meta status; [ $(count '"role": ?"(leader|follower)"' 'meta status') = 3 ]
     [ $(count '"voter": ?false' 'meta status') = 0 ]"
check "four storage nodes are alive" oak "dfsctl node list; [ $(count '"state": ?"alive"' 'node list') = 4 ]"
eventually "health is OK" oak 'dfsctl status'
cat "$work/check.log"

say "Checking the S3 gateway"
gateway_token=$(on oak 'dfsctl token create --role s3')
check "the service starts" elm "
    dpkg -i dfs-s3_*.deb
    dfsctl join $gateway_token
    sed s/s3.example.net/elm/ /usr/share/doc/dfs-s3/examples/s3.toml >/etc/dfs/s3.toml
    systemctl enable --now dfs-s3"
on oak 'dfsctl ca status --pem' >"$work/ca.pem"
access_key=$(on oak 'dfsctl s3 key create --json' | jq -r '.access_key_id + ":" + .secret_access_key')
docker cp --quiet "$work/ca.pem" "$project-fir:/root/ca.pem"
eventually "it serves a file of the mount over HTTPS" fir "
    mkdir -p /mnt/dfs/bucket
    cp /root/data /mnt/dfs/bucket/data
    curl --fail --silent --noproxy '*' --cacert /root/ca.pem --aws-sigv4 aws:amz:us-east-1:s3 --user $access_key \\
        --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' https://elm:4090/bucket/data | cmp - /root/data"

say "Checking the worker"
check "the service starts" oak '
    dfsctl upload -r --file /etc/skel --name /origin
    dfsctl mirror token /replica | dfsctl mirror create /origin --to -
    systemctl enable --now dfs-worker'
eventually "it runs a scheduled mirror" fir 'cmp /etc/skel/.profile /mnt/dfs/replica/.profile'

say "Checking the console"
refused "a variable is misspelled" oak '
    echo DFS_CONSOLE_TLSNAME=oak >/etc/dfs/console.env
    systemctl start dfs-console' dfs-console.service
check "the service starts" oak '
    printf "%s\n" DFS_CONSOLE_LISTEN=0.0.0.0:4080 DFS_CONSOLE_TLS_NAME=oak >/etc/dfs/console.env
    systemctl enable --now dfs-console'
check "it has created its tokens" oak '[ -s /var/lib/dfs-console/read-only.token ]'
# Succeeds if the read-only login sees the storage nodes over HTTPS.
console_works="curl --fail --silent --show-error --location --cookie '' --noproxy '*' --cacert /root/ca.pem \\
    https://oak:4080/nodes?token=$(on oak 'cat /var/lib/dfs-console/read-only.token') | grep -c ash"
eventually "it serves a read-only login over HTTPS" fir "$console_works"

say "Checking the units"
for machine in oak elm; do
    # Unknown settings are only warnings, so any output is a failure. The machines have no man command.
    check "systemd-analyze verify on $machine" "$machine" '
        systemd-analyze verify --man=no /usr/lib/systemd/system/dfs-* 2>&1 | tee /root/verify.log
        [ ! -s /root/verify.log ]'
done
check "the two storage units differ only in their names and files" elm '
    settings() { grep -vE "^(#|Description=|ExecStart=)" "/usr/lib/systemd/system/$1"; }
    diff <(settings dfs-storage.service) <(settings dfs-storage@.service)'
check "man pages and completion scripts are installed" oak '
    dpkg -L dfs-client dfs-meta >/root/files
    for name in dfsctl-meta-backup.1.gz mount.dfs.8.gz dfs-meta.8.gz _dfsctl dfsctl.fish; do
        grep "/$name$" /root/files
    done
    . /usr/share/bash-completion/completions/dfsctl
    COMP_WORDS=(dfsctl meta ba) COMP_CWORD=2
    _dfsctl dfsctl ba meta
    [ "${COMPREPLY[*]}" = backup ]'
check "no credentials are accessible to other users" oak \
    '[ "$(stat -c %a /etc/dfs/admin.pem /var/lib/dfs/meta.pem | sort -u)" = 600 ]'
check "the backup timer is running" oak 'systemctl is-enabled dfs-meta-backup.timer; systemctl is-active dfs-meta-backup.timer'
check "the backup service writes a private backup and deletes the oldest" oak '
    install -d -m 700 /var/backups/dfs
    cd /var/backups/dfs
    touch dfs-meta-2000010{1..7}T000000Z.bak
    systemctl start dfs-meta-backup
    backups=(*)
    [ ${#backups[@]} = 7 ]
    [ ! -e dfs-meta-20000101T000000Z.bak ]
    [ "$(stat -c %a "${backups[6]}")" = 600 ]
    dfsctl meta backup --verify "${backups[6]}"'

say "Checking an upgrade"
check "an upgrade restarts a running server" elm '
    before=$(systemctl show -P MainPID dfs-storage)
    dpkg -i dfs-client_*.deb dfs-storage_*.deb
    systemctl is-active dfs-storage
    [ "$(systemctl show -P MainPID dfs-storage)" != "$before" ]'
check "it also restarts the second storage node of a machine" ash '
    before=$(systemctl show -P MainPID dfs-storage@hdd)
    dpkg -i dfs-storage_*.deb
    after=$(systemctl show -P MainPID dfs-storage@hdd)
    [ "$after" != 0 ]
    [ "$after" != "$before" ]'
check "neither installation nor upgrade starts a server" fir '
    dpkg -i dfs-storage_*.deb
    dpkg -i dfs-storage_*.deb
    [ "$(systemctl show -P ActiveState dfs-storage) $(systemctl show -P UnitFileState dfs-storage)" = "inactive disabled" ]'

say "Checking that mistakes are refused"
join_storage="dfsctl join ${tokens[STORAGE_TOKEN]}"
join_meta="dfsctl join ${tokens[META_TOKEN]}"
refused "the package is missing" fir "$join_meta" dfs-meta
on fir 'dpkg -i dfs-meta_*.deb' >/dev/null 2>&1
refused "the service cannot use the directory" fir "mkdir /home/data; $join_storage --data-dir /home/data" "cannot write to it"
refused "the directory is mistyped" fir "$join_storage --data-dir /srv/dsk1" "does not exist"
refused "the directory is temporary" fir "$join_storage --data-dir /var/tmp/data" "the system deletes"
refused "the disk is not mounted" fir "
    echo '/disks/1 /srv/disk1 ext4 noauto 0 0' >>/etc/fstab
    $join_storage --data-dir /srv/disk1" /srv/disk1
refused "two directories are on one disk" fir "$join_storage --data-dir /var/lib/dfs/a,/var/lib/dfs/b" /var/lib/dfs/b
refused "the address is that of another machine" fir "$join_storage --advertise elm" elm
refused "a storage node has the name" fir "$join_storage --name elm" --name
refused "a metadata node has the name" fir "$join_meta --name elm" --name
on fir 'nft "add table inet filter; add chain inet filter input { type filter hook input priority 0; };
    add rule inet filter input tcp dport { 4000, 4001 } iifname != lo drop"'
refused "a firewall hides the storage node" fir "$join_storage" firewall
refused "a firewall hides the metadata node" fir "$join_meta" firewall
on fir 'nft delete table inet filter'
refused "the advertised name is a loopback address" fir "
    echo '127.0.1.1 fir.example.net' >>/etc/hosts
    $join_storage --advertise fir.example.net" "loopback address"
refused "the machine belongs to a cluster" oak 'dfsctl init' 'dfsctl reset'
refused "reset names the data, and needs a confirmation" elm 'dfsctl reset' /srv/disk1
refused "reset would reach into another file system" elm '
    mkdir /srv/disk1/other
    mount -t tmpfs none /srv/disk1/other
    dfsctl reset --yes' "unmount /srv/disk1/other"
check "the refused reset has stopped nothing" elm '
    umount /srv/disk1/other
    rmdir /srv/disk1/other
    systemctl is-active dfs-meta
    systemctl is-active dfs-storage'
check "the failed attempts have left no trace" oak 'dfsctl status'
check "a corrected attempt succeeds" fir "$join_storage"
check "the node is removed again" oak '
    dfsctl node drain fir
    until dfsctl node remove fir; do sleep 1; done'
check "reset deletes it" fir 'dfsctl reset storage --yes; [ ! -e /var/lib/dfs/storage/IDENTITY ]'

say "Rebooting under running writers"
start_writer elm
start_writer ash
expect_progress "${servers[@]}"
eventually "health is OK" oak 'dfsctl status'
docker restart --time 240 "$project-elm" >/dev/null
expect_progress "${servers[@]}"
check "the service on elm has saved its checkpoint" oak '[ -s /mnt/dfs/checkpoint-elm ]'
started=$SECONDS
pids=()
for machine in "${servers[@]}"; do
    docker restart --time 240 "$project-$machine" >/dev/null &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
note "all three have restarted after $((SECONDS - started)) s"
((SECONDS - started < 240)) || die "a machine did not shut down by itself"
expect_progress "${servers[@]}"
# While a machine is down, the two storage nodes of ash can both get a replica. Health then asks for a rebalance.
restore_health='dfsctl rebalance start; dfsctl wait healthy --timeout 4m'
check "health returns to OK" oak "$restore_health"
eventually "the console accepts the same login" fir "$console_works"
save_closed "${servers[@]}"
verify_closed fir

say "Replacing a disk as docs/operations/storage-nodes.md says"
# The page calls the mount point /disk1. Discarding all blocks stands for the new disk.
procedure=$(section docs/operations/storage-nodes.md "Replace a disk" | awk '/^```/ { if (inside) exit; inside = 1; next } inside' |
    sed 's, /disk1, /srv/disk1,; s,^mkfs,blkdiscard --force /dev/sdb; &,')
check "the disk is replaced" elm "$procedure"
check "its replicas are restored" oak "dfsctl wait replicated --timeout 2m; $restore_health"
expect_progress "${servers[@]}"
eventually "the new disk stores chunks" elm '[ "$(du -sm /srv/disk1 | cut -f1)" -ge 5 ]'

say "Losing the first machine"
save_closed oak
docker kill "$project-oak" >/dev/null
expect_progress elm ash
for machine in elm ash; do
    # While replicas are missing, these exit with status 9.
    check "status and repair status work on $machine" "$machine" '
        { dfsctl status || [ $? = 9 ]; } | grep -c ^health
        { dfsctl repair status || [ $? = 9 ]; } | grep -c .'
    check "$machine backs up the metadata" "$machine" '
        systemctl is-active dfs-meta-backup.timer
        systemctl start dfs-meta-backup
        for backup in /var/backups/dfs/*; do dfsctl meta backup --verify "$backup"; done'
done
note "the others reboot without it"
docker restart --time 240 "$project-elm" "$project-ash" "$project-fir" >/dev/null
expect_progress elm ash
for machine in elm ash; do on "$machine" 'systemctl stop writer'; done
save_closed elm ash
verify_closed fir
check "elm becomes the administrator" elm "$(section docs/operations/metadata-nodes.md "When the first machine is gone" | grep ^dfsctl)"

say "Checking the tarball and the Dockerfile"
docker build --quiet --network host --file deploy/Dockerfile --build-arg "BASE=$base" --tag "$project-image" "$packages" \
    >"$work/image.log" 2>&1 || die "cannot build the image: $(tail -n 5 "$work/image.log")"
container=(--label "$project" --network "$project" -v "$project-config:/etc/dfs" -v "$project-state:/var/lib/dfs")
docker run --rm --interactive "${container[@]}" "$project-image" \
    dfsctl join - --name storage5 --advertise "$project-storage5" <<<"$(on elm 'dfsctl token create --role storage')" >/dev/null
docker run --detach --name "$project-storage5" "${container[@]}" "$project-image" \
    dfs-storage --config /etc/dfs/storage.toml >/dev/null
eventually "a storage node in a container of that image joins" elm 'dfsctl node list | grep storage5 | grep alive'

say "Checking a reset"
check "a machine with a console starts over" fir '
    dfsctl reset --yes
    dfsctl init --replicas 1
    systemctl enable --now dfs-console
    dfsctl reset --yes
    for unit in dfs-meta dfs-console; do
        [ "$(systemctl show -P ActiveState $unit) $(systemctl show -P UnitFileState $unit)" = "inactive disabled" ]
    done'

say "Checking a purge"
check "it stops the servers and keeps their data" ash '
    umount /mnt/dfs
    dpkg --purge dfs-meta dfs-storage dfs-client
    for unit in dfs-meta dfs-storage dfs-storage@hdd; do [ "$(systemctl show -P MainPID $unit)" = 0 ]; done
    ls /etc/dfs/{meta,storage}.toml /var/lib/dfs/{meta,storage}.pem /var/lib/dfs/meta/IDENTITY /srv/disk1/IDENTITY'

say "The installation test passed"
