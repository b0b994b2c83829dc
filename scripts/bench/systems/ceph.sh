#!/usr/bin/env bash
# Runs CephFS from Debian's packages for comparison: one monitor, manager and MDS, three BlueStore OSDs in sparse files,
# three replicas, and one ceph-fuse mount. Authentication is off, and close() does not wait for the OSDs.
#
#   scripts/bench/systems/ceph.sh install | version | start DIR | remount DIR | stop DIR
. "$(dirname "$0")/peer.sh"

export CEPH_CONF=$dir/ceph.conf

install_peer() {
    have ceph && have ceph-mon && have ceph-mgr && have ceph-osd && have ceph-mds && have ceph-fuse ||
        install_servers ceph-common ceph-mon ceph-mgr ceph-osd ceph-mds ceph-fuse
}

print_version() { ceph-mon --version; }

new_uuid() { cat /proc/sys/kernel/random/uuid; }

write_config() {
    cat >"$CEPH_CONF" <<CONFIG
[global]
fsid = $(new_uuid)
mon host = v2:$address:3300
public addr = $address
cluster addr = $address
ms bind msgr1 = false
auth cluster required = none
auth service required = none
auth client required = none
run dir = $dir
crash dir = $dir
log file = $dir/\$name.log
mon cluster log file = $dir/cluster.log
mon data = $dir/\$name
mgr data = $dir/\$name
mds data = $dir/\$name
osd data = $dir/\$name
mon data avail crit = 1
mgr initial modules =
# All OSDs are on one host, so the failure domain is the OSD.
osd crush chooseleaf type = 0
osd pool default size = 3
# Splitting placement groups would move data during the measurements.
osd pool default pg autoscale mode = off
osd memory target = $((1 << 30))
bluestore block size = $((10 << 30))
CONFIG
}

# logged COMMAND...: runs a setup command, and shows its output only if it fails.
logged() { inside "$@" >"$dir/setup.log" 2>&1 || die "$* failed: $(tail -n 5 "$dir/setup.log")"; }

mds_active() { inside ceph mds stat | grep -q up:active; }

groups_clean() { inside ceph pg stat | grep -Eq '^(4[0-9]) pgs: \1 active\+clean;'; }

start_servers() {
    write_config
    mkdir "$dir"/{mon.a,mgr.a,mds.a,osd.{0,1,2}}
    logged ceph-mon --id a --mkfs
    spawn mon.a ceph-mon --id a -f
    spawn mgr.a ceph-mgr --id a -f
    local id uuid
    for id in 0 1 2; do
        uuid=$(new_uuid)
        logged ceph osd new "$uuid" $id
        logged ceph-osd --id $id --mkfs --osd-uuid "$uuid"
        spawn osd.$id ceph-osd --id $id -f
    done
    logged ceph osd pool create metadata 8
    logged ceph osd pool create data 32
    logged ceph fs new bench metadata data
    spawn mds.a ceph-mds --id a -f
    wait_for "the MDS" mds_active
    wait_for "the placement groups" groups_clean
}

mount_client() { spawn mount ceph-fuse -f "$dir/mnt"; }

run_verb
