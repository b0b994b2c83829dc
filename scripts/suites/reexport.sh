#!/usr/bin/env bash
# Exports a mount with NFS-Ganesha and Samba, configured as in docs/operations/nfs-smb.md, and tests them with libnfs
# and smbclient. Needs root and FUSE. Everything runs in a network and a mount namespace of its own.
. "$(dirname "$0")/../lib/common.sh"

if [ "${1:-}" != --inside ]; then
    [ "$(id -u)" = 0 ] || die "namespaces and the servers need root"
    need can_mount
    need_toolchain
    need_pkg ip iproute2
    need_pkg python3 python3
    have ganesha.nfsd && have smbd && have nfs-cp && have smbclient ||
        install_servers nfs-ganesha nfs-ganesha-vfs rpcbind libnfs-utils samba smbclient
    build --quiet --locked
    exec timeout -k 10 600 unshare --net --mount scripts/suites/reexport.sh --inside
fi

PATH=$BIN:$PATH
host=192.0.2.1
dir=$(mktemp -d)
chmod 755 "$dir"
declare -A pids=()

finish() {
    local status=$? name
    [ $status = 0 ] || tail -n 20 "$dir"/*.log >&2 || true
    for name in "${!pids[@]}"; do crash "$name" 2>/dev/null || true; done
    umount --lazy /mnt/dfs || true
    dfsctl dev down --dir "$dir/cluster" --quiet >/dev/null || true
    rm -rf --one-file-system "$dir"
}

# Prints the code block of the guide in the language $1.
guide_block() { sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/{/^\`\`\`/!p}" docs/operations/nfs-smb.md; }

# start NAME COMMAND...
start() {
    "${@:2}" >>"$dir/$1.log" 2>&1 </dev/null &
    pids[$1]=$!
}

crash() {
    kill -KILL "${pids[$1]}"
    wait "${pids[$1]}" 2>/dev/null || true
}

# Waits until a server that is starting responds to the command.
await() {
    for _ in $(seq 300); do
        ! "$@" >/dev/null 2>&1 || return 0
        sleep 0.1
    done
    "$@"
}

nfs3_url() { echo "nfs://$host/mnt/dfs/shared$1?uid=65534&gid=65534"; }
nfs4_url() { echo "nfs://$host/dfs/shared$1?version=4&uid=65534&gid=65534"; }
smb() { smbclient --configfile "$dir/smb.conf" --user nobody%secret "//$host/dfs" --directory shared --command "$1" >/dev/null 2>&1; }

start_ganesha() {
    start ganesha ganesha.nfsd -F -f "$dir/ganesha.conf" -L STDERR -p "$dir/ganesha.pid"
    await nfs-ls "$(nfs3_url '')"
}

start_samba() {
    start samba smbd --foreground --no-process-group --debug-stdout --configfile "$dir/smb.conf"
    await smb ls
}

ip link set lo up
ip address add $host/24 dev lo
for private in /mnt /run /var/lib/nfs /var/lib/samba /var/cache/samba /var/log/samba; do mount -t tmpfs -o mode=755 tmpfs $private; done
mkdir /mnt/dfs /run/{rpcbind,samba} /var/lib/nfs/ganesha /var/lib/samba/private
trap finish EXIT
dfsctl dev up --dir "$dir/cluster" --mount "$dir/other" --no-console --quiet >/dev/null
# shellcheck source=/dev/null
. "$dir/cluster/env"
mount.dfs /mnt/dfs
# The test looks at the files through another mount than the exported one.
shared=$dir/other/shared
mkdir -m 777 "$shared"
head -c 20M /dev/urandom >"$dir/data"

say "NFS"
{
    # Without a grace period, NFS 4 is available at once.
    echo 'NFSV4 { Graceless = true; }'
    # The client that waits for Ganesha connects from ports below 1024. If it takes that of the quota service, Ganesha exits.
    echo 'NFS_CORE_PARAM { Enable_RQUOTA = false; }'
    guide_block text
} >"$dir/ganesha.conf"
start rpcbind rpcbind -f
await rpcinfo -p $host
start_ganesha
note "files are coherent with another mount"
nfs-cp "$dir/data" "$(nfs3_url /nfs)" >/dev/null
cmp "$dir/data" "$shared/nfs"
nfs-cat "$(nfs4_url /nfs)" | cmp - "$dir/data"
for content in first 'the second' third; do
    echo "$content" >"$shared/nfs.new"
    mv "$shared/nfs.new" "$shared/nfs"
    [ "$(nfs-cat "$(nfs3_url /nfs)")" = "$content" ] || die "NFS 3 returned an old file"
    [ "$(nfs-cat "$(nfs4_url /nfs)")" = "$content" ] || die "NFS 4 returned an old file"
done
[ "$(nfs-ls "$(nfs3_url '')" | awk '{ print $NF }' | grep -v '^\.')" = nfs ] || die "NFS returned an old listing"

note "a file handle survives a restart of Ganesha and of the mount"
install -m 666 "$dir/data" "$shared/held"
coproc reader { python3 scripts/suites/nfs_reader.py "$(nfs3_url /held)" "$dir/copy"; }
reader_pid=$!
read -r -u "${reader[0]}"
crash ganesha
umount /mnt/dfs
mount.dfs /mnt/dfs
start_ganesha
echo >&"${reader[1]}"
wait $reader_pid
cmp "$dir/data" "$dir/copy"

say "SMB"
guide_block ini >"$dir/smb.conf"
printf 'secret\nsecret\n' | smbpasswd -c "$dir/smb.conf" -s -a nobody >/dev/null
start_samba
note "files are coherent with another mount"
smb "put $dir/data smb; mkdir tree; rename smb tree/smb"
cmp "$dir/data" "$shared/tree/smb"
echo changed >>"$shared/tree/smb"
smb "get tree/smb $dir/copy"
cmp "$shared/tree/smb" "$dir/copy"

note "they survive a restart of Samba"
crash samba
start_samba
smb "get tree/smb $dir/again; deltree tree"
cmp "$dir/copy" "$dir/again"
[ ! -e "$shared/tree" ] || die "the directory was not removed"

say "The re-export test passed"
