#!/bin/bash
# Obtains the credentials of a metadata node, by creating the cluster or by joining it.
#
# A token in any of the Secrets records that the cluster exists. The record is outside of the pods' volumes, and no node can
# join before it is written, so a pod that has lost its volume never creates a second cluster.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/secrets.sh"

state=/var/lib/dfs

cluster_exists() {
    local role token address
    for role in meta storage admin node s3; do
        token=$(secret_value $role token) || {
            echo "cannot read the Secret $SECRET_PREFIX-$role-token, which records whether the cluster exists" >&2
            exit 1
        }
        [ -z "$token" ] || return 0
    done
    # The Secrets may have been deleted. The other metadata nodes listen only after they have joined a cluster.
    for address in ${DFS_META_ADDRS//,/ }; do
        ! timeout 2 bash -c ": </dev/tcp/${address/://}" 2>/dev/null || return 0
    done
    return 1
}

create_cluster() {
    rm -rf $state/init
    # The tokens that it prints are short-lived and are discarded; meta-admin.sh creates others.
    dfsctl init --root $state/init --name "$POD_NAME" --advertise "$POD_ADDRESS" >/dev/null
    touch $state/creating
    sync $state
    mv $state/init/var/lib/dfs/meta.pem $state/meta.pem
    rm -rf $state/init
    sync $state
    echo "created the certificate authority of a new cluster"
}

# A metadata node renews its own certificate, even after it has expired.
[ ! -e $state/meta.pem ] || exit 0

if [ "$POD_NAME" = "$FIRST_POD_NAME" ]; then
    if ! cluster_exists; then
        create_cluster
        exit
    fi
    echo "the volume is empty, but the cluster exists: joining it. If no other metadata node is left, restore a backup, or" \
        "uninstall the release and delete its Secrets and PersistentVolumeClaims to start over"
fi

rm -f $state/creating
# The API is polled because the kubelet takes a minute or more to update a Secret volume.
until token=$(secret_value meta token) && [ -n "$token" ] &&
    dfsctl join - --name "$POD_NAME" --credentials $state/meta.pem --deadline 10s <<<"$token"; do
    [ -n "$token" ] || echo "waiting for $FIRST_POD_NAME to store a token in the Secret $SECRET_PREFIX-meta-token"
    sleep 2
done
