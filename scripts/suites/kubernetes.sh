#!/usr/bin/env bash
# Installs the Helm chart on a real single-node Kubernetes, and tests the cluster and the CSI driver. Needs root and Docker.
#
#   scripts/suites/kubernetes.sh [--bin DIR] [--keep]
#   scripts/suites/kubernetes.sh --down
#
#   --bin DIR   use dfsctl, mount-dfs, dfs-meta, dfs-storage, dfs-s3 and dfs-csi from DIR instead of building them
#   --keep      leave Kubernetes running; `target/kubernetes/run/enter kubectl get pods` runs a command on its node
#   --down      stop a Kubernetes that was kept
#
# Kubernetes comes from conda-forge and runs in its own namespaces. The CSI sidecars are distributed only as images, so this
# script takes their place: it calls the controller with grpcurl and creates the PersistentVolumes.
. "$(dirname "$0")/../lib/common.sh"
. scripts/lib/base-image.sh

usage() { sed -n '2,12s/^# \{0,1\}//p' "$0"; }

tools=$TARGET/kubernetes/tools
work=$TARGET/kubernetes/run
chart=deploy/helm/dfs
image=dfs-kubernetes
cgroup=dfs-kubernetes
bin=
keep=
export PATH=$PATH:$tools/bin

# ---- the machine

install_tools() {
    need_pkg containerd containerd
    need_pkg runc runc
    need_pkg dnsmasq dnsmasq-base
    need_pkg ip iproute2
    need_pkg jq jq
    need_pkg openssl openssl
    need_pkg strip binutils
    [ -x /usr/lib/cni/ptp ] || install_pkg containernetworking-plugins
    [ ! -x "$tools/bin/kubelet" ] || return 0
    have micromamba || die "cannot install Kubernetes from conda-forge: install micromamba (https://mamba.readthedocs.io)"
    note "installing Kubernetes, Helm and grpcurl into $tools (once)"
    # Later kubelets refuse to start with cgroup v1.
    micromamba create --yes --quiet --prefix "$tools" --channel conda-forge \
        kubernetes-server=1.34 kubernetes-client=1.34 etcd kubernetes-helm grpcurl
}

# Builds deploy/Dockerfile from the programs alone, which is faster than scripts/package.sh.
make_images() {
    local root=$work/image/dfs-test program
    # The target of the upgrade. Its mount.dfs has another checksum, so the node plugin upgrades the running mounts.
    local next_version="FROM $image:1"$'\nUSER 0\nRUN echo >>/usr/sbin/mount.dfs\nUSER 4000:4000'
    find_base
    mkdir -p "$root"/{bin,sbin,share/doc}
    for program in dfsctl mount-dfs dfs-meta dfs-storage dfs-s3 dfs-csi; do
        strip -o "$root/bin/${program/mount-/mount.}" "$bin/$program"
    done
    ln "$root/bin/mount.dfs" "$root/sbin/"
    tar -C "$work/image" --remove-files -c dfs-test | gzip -1 >"$work/dfs-test-linux-any.tar.gz"
    mv "$work"/*.tar.gz "$work/image/"
    local options=(--network host --file deploy/Dockerfile --build-arg "BASE=$base" "$work/image")
    {
        # Without a tag, the first stage would remain as a dangling image.
        docker build --target unpacked --tag $image:unpacked "${options[@]}" &&
            docker build --tag $image:1 "${options[@]}" &&
            docker build --tag $image:2 - <<<"$next_version" &&
            printf 'FROM %s\nCMD ["sleep", "infinity"]\n' "$base" | docker build --tag $image:pause -
    } >"$work/image.log" 2>&1 || die "cannot build the image: $(tail -n 5 "$work/image.log")"
    docker save --output "$work/images.tar" $image:1 $image:2 $image:pause
    docker rmi $image:1 $image:2 $image:pause $image:unpacked >/dev/null
}

cgroup_roots() { findmnt --raw --noheadings --types cgroup,cgroup2 --output TARGET; }

start_kubernetes() {
    local root pid
    (
        for root in $(cgroup_roots); do
            mkdir "$root/$cgroup"
            if [ -e "$root/cpuset.mems" ]; then
                cat "$root/cpuset.cpus" >"$root/$cgroup/cpuset.cpus"
                cat "$root/cpuset.mems" >"$root/$cgroup/cpuset.mems"
            fi
        done
        # The inner shell becomes process 1, so that only the processes of the namespace are in the new cgroups.
        # shellcheck disable=SC2016,SC2046
        exec setsid unshare --pid --fork --mount-proc --net --uts --ipc bash -c \
            'for root in "${@:3}"; do echo 0 >"$root/$1/cgroup.procs"; done; exec unshare --cgroup scripts/suites/kubernetes/node.sh "$2"' \
            - $cgroup "$work" $(cgroup_roots)
    ) </dev/null >"$work/node.log" 2>&1 &
    eventually 10 "the node's first process starts" pgrep --parent $! --exact 'bash|kubernetes-node'
    pid=$(pgrep --parent $!)
    cat >"$work/enter" <<SCRIPT
#!/bin/sh
export PATH="$tools/bin:\$PATH" KUBECONFIG="$work/kubeconfig" HOME="$work"
exec nsenter --target $pid --all --wdns="$ROOT" "\$@"
SCRIPT
    chmod +x "$work/enter"
    eventually 300 "the node is ready" kubectl wait --for=condition=Ready node/node-1 --timeout=10s
}

# Kills the processes in the cgroups of the node, and removes the cgroups and the node's state.
stop_kubernetes() {
    local root
    for root in $(cgroup_roots); do
        [ -d "$root/$cgroup" ] || continue
        eventually 60 "the processes of the node exit" remove_cgroup "$root/$cgroup"
    done
    rm -rf "${work:?}"/{lib,volumes,image,images.tar,enter}
}

remove_cgroup() {
    # shellcheck disable=SC2038 # the input is process ids
    find "$1" -name cgroup.procs -exec cat {} + | xargs --no-run-if-empty kill -KILL
    find "$1" -depth -type d -exec rmdir {} +
}

finish() {
    local status=$?
    trap - EXIT
    set +e
    [ $status = 0 ] || [ ! -x "$work/enter" ] || print_diagnostics >&2
    if [ -n "$keep" ]; then
        note "Kubernetes is still running: try \`$work/enter kubectl get pods\`, and stop it with \`$0 --down\`"
    else
        stop_kubernetes
    fi
    exit $status
}

print_diagnostics() {
    local namespace pod
    say "State of Kubernetes; the logs of its components are in $work/logs"
    tail -n 5 "$work/node.log"
    kubectl get pods,pvc --all-namespaces --output wide || return
    kubectl get events --all-namespaces --field-selector type=Warning --sort-by .lastTimestamp | tail -n 20
    for namespace in dfs apps; do
        for pod in $(kubectl -n $namespace get pods --output name); do
            say "Log of $pod"
            kubectl -n $namespace logs "$pod" --all-containers --prefix --ignore-errors --tail 15
        done
    done
    find "$work/lib/dfs-csi" -name mount.log -exec tail --verbose -n 15 {} +
}

# ---- helpers

kubectl() { "$work/enter" kubectl "$@"; }
helm() { "$work/enter" helm "$@"; }
dfsctl() { kubectl exec dfs-meta-2 -- dfsctl "$@"; }

# eventually SECONDS DESCRIPTION COMMAND...
eventually() {
    local deadline=$((SECONDS + $1)) output
    until output=$("${@:3}" 2>&1); do
        [ $SECONDS -lt $deadline ] || die "timed out waiting until $2: $output"
        sleep 1
    done
}

# expect DESCRIPTION EXPECTED ACTUAL
expect() {
    [ "$2" = "$3" ] || die "$1: expected \"$2\", got \"$3\""
    note "ok: $1"
}

# expect_error DESCRIPTION MESSAGE COMMAND...
expect_error() {
    local output
    ! output=$("${@:3}" 2>&1) || die "$1: the command succeeded"
    [[ $output == *"$2"* ]] || die "$1: expected \"$2\", got \"$output\""
    note "ok: $1"
}

# ---- the cluster

# Creates local PersistentVolumes in a default StorageClass, for the metadata and storage pods.
create_disks() {
    local i
    kubectl apply -f - <<YAML
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
YAML
    for i in $(seq 12); do
        mkdir -p "$work/volumes/$i"
        cat <<YAML
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk-$i}
spec:
  storageClassName: local
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $work/volumes/$i}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
YAML
    done | kubectl apply -f -
}

# deploy [HELM_OPTION...]: installs or upgrades the release, and waits for all of its pods.
deploy() {
    helm upgrade --install dfs $chart --reuse-values --wait --timeout 10m "$@" >"$work/helm.log"
}

is_ready() { [ "$(kubectl get pod "$1" --output jsonpath='{.status.conditions[?(@.type=="Ready")].status}')" = True ]; }

# wait_ready POD...: unlike `kubectl wait`, tolerates a pod that has not been re-created yet.
wait_ready() {
    local pod
    for pod in "$@"; do eventually 300 "$pod is ready" is_ready "$pod"; done
}

pod_of() { kubectl get pods --selector "app.kubernetes.io/component=$1" --output jsonpath='{.items[0].metadata.name}'; }

# has_nodes META STORAGE: whether exactly that many metadata nodes are voters, and storage nodes are alive.
has_nodes() {
    [ "$(dfsctl meta status --json | grep -oE '"role":"(leader|follower)"' | wc -l)" = "$1" ] &&
        [ "$(dfsctl node list --json | grep -o '"state":"alive"' | wc -l)" = "$2" ]
}

# authority_of POD
authority_of() { kubectl exec "$1" -- dfsctl ca status --json | jq -er '.[0].fingerprint'; }

secret_token() { kubectl get secret "dfs-$1-token" --output jsonpath='{.data.token}' | base64 --decode; }

key_checksum() { kubectl get secret dfs-csi-key --output json | jq -er .data.key | sha256sum; }

token_differs() { [ "$(secret_token "$1")" != "$2" ]; }

# ---- volumes

# controller METHOD JSON
controller() {
    local uid
    uid=$(kubectl get pod "$(pod_of csi-controller)" --output jsonpath='{.metadata.uid}')
    # The full path is close to the length limit of a socket address.
    "$work/enter" ln -sf "/var/lib/kubelet/pods/$uid/volumes/kubernetes.io~empty-dir/socket/csi.sock" /run/controller.sock
    "$work/enter" grpcurl -plaintext -authority localhost -max-time 120 -import-path proto/csi -proto csi.proto -d "$2" \
        unix:///run/controller.sock "csi.v1.Controller/$1"
}

declare -A volume_ids

# create_volume NAME MIB [CONTENT_SOURCE]: creates a volume, and a claim of the same name that is bound to it.
create_volume() {
    volume_ids[$1]=$(controller CreateVolume "{
        \"name\": \"$1\", \"capacity_range\": {\"required_bytes\": $(($2 << 20))}, \"volume_content_source\": ${3:-null},
        \"parameters\": $(kubectl get storageclass dfs --output json | jq -c .parameters),
        \"volume_capabilities\": [{\"mount\": {}, \"access_mode\": {\"mode\": \"MULTI_NODE_MULTI_WRITER\"}}]
    }" | jq -er .volume.volumeId)
    create_claim "$1" "$1" ReadWriteMany
}

# create_claim NAME VOLUME ACCESS_MODE
create_claim() {
    kubectl apply -f - >/dev/null <<YAML
apiVersion: v1
kind: PersistentVolume
metadata: {name: $1}
spec:
  storageClassName: dfs
  capacity: {storage: 1Mi}
  accessModes: [$3]
  claimRef: {namespace: apps, name: $1}
  csi: {driver: csi.dfs.io, volumeHandle: ${volume_ids[$2]}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: $1, namespace: apps}
spec:
  storageClassName: dfs
  volumeName: $1
  accessModes: [$3]
  resources: {requests: {storage: 1Mi}}
YAML
}

# start_app NAME CLAIM rw|ro [SCRIPT]: starts an unprivileged pod with the claim at /data.
start_app() {
    local read_only=false
    [ "$3" = rw ] || read_only=true
    kubectl apply -f - >/dev/null <<YAML
apiVersion: v1
kind: Pod
metadata: {name: $1, namespace: apps}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
    - name: app
      image: $image:1
      command: [bash, -ec, $(jq -n --arg script "${4:-sleep infinity}" '$script')]
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: $2, readOnly: $read_only}}]
YAML
    kubectl -n apps wait --for=condition=Ready "pod/$1" --timeout=3m >/dev/null
}

# in_app POD SCRIPT
in_app() { timeout 120 "$work/enter" kubectl -n apps exec "$1" -- bash -ec "$2"; }

# ---- the write loop

# Each round appends to a file that stays open and creates another one, and syncs both. Any error ends the pod.
# shellcheck disable=SC2016
write_loop='
    mkdir /data/loop
    exec 3>/data/loop/stream
    for round in $(seq 20000); do
        seq $round $((round + 999)) >&3
        sync /data/loop/stream
        seq $round $((round + 999)) | dd of=/data/loop/file-$(printf %05d $round) conv=fsync status=none
        echo $round
        [ ! -e /tmp/stop ] || exit 0
        sleep 0.2
    done
    exit 1'

loop_rounds() { kubectl -n apps logs loop --tail 1; }
loop_phase() { kubectl -n apps get pod loop --output jsonpath='{.status.phase}'; }
loop_passed() { [ "$(loop_phase)" != Running ] || [ "$(loop_rounds)" -gt "$1" ]; }

# expect_loop_survived EVENT
expect_loop_survived() {
    local rounds
    rounds=$(loop_rounds)
    [[ $rounds =~ ^[0-9]+$ ]] || die "the write loop failed after $1: $rounds"
    eventually 180 "the write loop continues after $1" loop_passed $((rounds + 5))
    expect "the write loop survives $1" Running "$(loop_phase)"
}

# Reads the files with dfsctl, because the pods on this node share the mount and its cache.
verify_loop() {
    local rounds round expected
    in_app loop 'touch /tmp/stop' || true
    kubectl -n apps wait --for=jsonpath='{.status.phase}'=Succeeded pod/loop --timeout=2m >/dev/null
    rounds=$(loop_rounds)
    expected=$(for round in $(seq "$rounds"); do seq "$round" $((round + 999)); done | sha256sum)
    expect "the cluster has the data of all $rounds rounds" "$expected"$'\n'"$expected" "$(
        kubectl exec dfs-meta-2 -- bash -ec "
            dfsctl download --quiet -r --name /csi/volumes/${volume_ids[shared]}/loop --out /var/lib/dfs/loop >/dev/null
            sha256sum </var/lib/dfs/loop/stream
            cat /var/lib/dfs/loop/file-* | sha256sum
            rm -r /var/lib/dfs/loop"
    )"
}

# ---- the checks

check_installation() {
    say "Installing the chart"
    kubectl create namespace dfs >/dev/null
    kubectl create namespace apps >/dev/null
    create_disks >/dev/null
    # The DNS server of the test has no cache, so updates need no delay.
    deploy --set "image.repository=$image,image.tag=1,minReadySeconds=0,console.enabled=true,s3.enabled=true,worker.enabled=true" \
        --set csi.provisioner.enabled=false,csi.resizer.enabled=false
    eventually 60 "3 metadata and 4 storage nodes have joined" has_nodes 3 4
    kubectl get pods
    dfsctl wait healthy --timeout 2m
    authority=$(authority_of dfs-meta-1)
    driver_key=$(key_checksum)
    expect "the console requires its login token" 401 \
        "$(kubectl exec deployment/dfs-console -- curl --silent --output /dev/null --write-out '%{http_code}' http://127.0.0.1:4080/)"
    expect "the S3 gateway has a certificate for its Service, and requires an access key" 403 "$(
        dfsctl ca status --pem | kubectl exec -i deployment/dfs-s3 -- curl --silent --output /dev/null \
            --write-out '%{http_code}' --cacert /dev/stdin --connect-to ::127.0.0.1: https://dfs-s3.dfs.svc:4090/
    )"
}

check_worker() {
    say "Running a scheduled mirror"
    dfsctl upload --quiet -r --file /etc/skel --name /origin >/dev/null
    dfsctl mirror create /origin --to "$(dfsctl mirror token /replica --json | jq -er .token)" >/dev/null
    eventually 60 "the worker has sent the first snapshot" dfsctl stat /replica/.profile
    note "ok: the worker sends the first snapshot"
}

check_sharing() {
    say "Sharing a volume"
    create_volume shared 256
    create_volume small 8
    start_app first shared rw
    start_app second shared rw
    start_app reader shared ro
    start_app other small rw
    in_app first 'echo one >/data/greeting'
    in_app second 'echo two >>/data/greeting'
    in_app other 'echo secret >/data/confidential'
    expect "two pods write to one file" $'one\ntwo' "$(in_app first 'cat /data/greeting')"
    expect "a third pod reads it" $'one\ntwo' "$(in_app reader 'cat /data/greeting')"
    expect_error "the third pod cannot write" "Read-only file system" in_app reader 'touch /data/new'
    expect "the third pod sees no file of another volume" /data/greeting \
        "$(in_app reader 'find /data/.. \( -path /data/../proc -o -path /data/../sys \) -prune -o \
            \( -name confidential -o -name greeting \) -printf "/%P\n" 2>/dev/null || true')"
    expect "each mount has a credential for its own volume only" \
        "$(printf '/csi/volumes/%s\n' "${volume_ids[shared]}" "${volume_ids[small]}")" \
        "$(dfsctl clients --json | jq -r '[.. | .path? | strings | select(. != "/" and . != "/csi/records")] | unique[]')"
}

check_size() {
    say "Filling and expanding a volume"
    local fill='dd if=/dev/urandom of=/data/big bs=1M count=16 conv=fsync status=none'
    expect_error "a write beyond the size fails with EDQUOT" "Disk quota exceeded" in_app other "$fill"
    controller ControllerExpandVolume \
        "{\"volume_id\": \"${volume_ids[small]}\", \"capacity_range\": {\"required_bytes\": $((64 << 20))}}" >/dev/null
    eventually 30 "df shows the new size" in_app other 'df --output=size -BM /data | grep -w 64M'
    in_app other "$fill"
    note "ok: the write succeeds after an online expansion"
}

check_copies() {
    say "Restoring a snapshot and cloning a volume"
    local snapshot checksum
    checksum=$(in_app other 'sha256sum </data/big')
    snapshot=$(controller CreateSnapshot "{\"name\": \"before\", \"source_volume_id\": \"${volume_ids[small]}\"}" |
        jq -er .snapshot.snapshotId)
    in_app other 'echo changed >/data/confidential'
    create_volume restored 64 "{\"snapshot\": {\"snapshot_id\": \"$snapshot\"}}"
    create_volume clone 64 "{\"volume\": {\"volume_id\": \"${volume_ids[small]}\"}}"
    start_app restored restored rw
    start_app clone clone rw
    expect "the restored volume has the old content" "secret"$'\n'"$checksum" "$(in_app restored 'cat /data/confidential; sha256sum </data/big')"
    expect "the clone has the new content" "changed"$'\n'"$checksum" "$(in_app clone 'cat /data/confidential; sha256sum </data/big')"
    in_app clone 'echo clone >/data/confidential'
    expect "a write to the clone leaves its source unchanged" changed "$(in_app other 'cat /data/confidential')"

    kubectl -n apps delete pod restored clone other >/dev/null
    eventually 60 "the volumes are unmounted" has_mount_processes 1
    create_claim read-only restored ReadOnlyMany
    kubectl -n apps delete pvc restored >/dev/null
    start_app restored read-only rw
    expect "a ReadOnlyMany claim is readable" secret "$(in_app restored 'cat /data/confidential')"
    expect_error "a ReadOnlyMany claim is not writable" "Read-only file system" in_app restored 'touch /data/new'
    kubectl -n apps delete pod restored >/dev/null
    controller DeleteVolume "{\"volume_id\": \"${volume_ids[clone]}\"}" >/dev/null
    expect_error "DeleteVolume removes the directory" "not found" dfsctl stat "/csi/volumes/${volume_ids[clone]}"
}

# Prints the process ids of the mounts, as the node plugin sees them.
mount_pids() { kubectl exec "$(pod_of csi-node)" -- dfsctl mount status --json | jq -c '[.[].report.pid]'; }
has_mount_processes() { [ "$(mount_pids | jq length)" = "$1" ]; }
mount_pids_differ() { has_mount_processes 1 && [ "$(mount_pids)" != "$1" ] && [ "$(mount_pids)" != '[null]' ]; }

check_disruptions() {
    say "Deleting and upgrading pods during a write loop"
    local leader token pids
    start_app loop shared rw "$write_loop"
    eventually 60 "the write loop starts" loop_passed 0

    kubectl delete pod "$(pod_of csi-node)" >/dev/null
    kubectl rollout status daemonset/dfs-csi-node --timeout 5m >/dev/null
    expect_loop_survived "the deletion of the node plugin's pod"

    kubectl delete pod dfs-storage-1 >/dev/null
    wait_ready dfs-storage-1
    expect_loop_survived "the deletion of a storage pod"

    leader=$(dfsctl meta status --json | jq -er '.[] | select(.role == "leader") | .name')
    kubectl delete pod "$leader" >/dev/null
    wait_ready "$leader"
    expect_loop_survived "the deletion of the metadata leader's pod"

    # This pod created the cluster, so it is the one that could create another.
    kubectl delete pvc/state-dfs-meta-1 pod/dfs-meta-1 >/dev/null
    wait_ready dfs-meta-1
    expect "a metadata pod that lost its volume rejoins the cluster" "$authority" "$(authority_of dfs-meta-1)"
    expect_loop_survived "the loss of a metadata volume"

    token=$(secret_token storage)
    dfsctl token remove --quiet "$token" >/dev/null
    eventually 120 "a revoked join token is replaced" token_differs storage "$token"
    note "ok: a revoked join token is replaced"

    pids=$(mount_pids)
    deploy --set image.tag=2,storage.replicas=5
    eventually 60 "a fifth storage node has joined" has_nodes 3 5
    expect "helm upgrade replaces every pod" "$image:2" \
        "$(kubectl get pods --output json | jq -r '[.items[] | select(.metadata.deletionTimestamp | not) | .spec.containers[].image] | unique[]')"
    eventually 120 "the new mount.dfs has taken over" mount_pids_differ "$pids"
    expect_loop_survived "helm upgrade and the takeover of its mount"

    kubectl delete pods --all >/dev/null
    wait_ready dfs-meta-{1..3} dfs-storage-{1..5}
    expect_loop_survived "the deletion of all pods of the release"
    expect "the cluster is still the same" "$authority" "$(authority_of dfs-meta-2)"
    verify_loop
    start_app late shared ro
    expect "a new pod mounts the volume" $'one\ntwo' "$(in_app late 'cat /data/greeting')"
}

check_reinstallation() {
    say "Reinstalling the release"
    kubectl -n apps delete pods --all >/dev/null
    eventually 60 "the volumes are unmounted" has_mount_processes 0
    helm get values dfs --output yaml >"$work/values.yaml"
    helm uninstall dfs --wait --cascade foreground >/dev/null
    deploy --values "$work/values.yaml"
    start_app first shared rw
    expect "the driver key survives helm upgrade and uninstall" "$driver_key" "$(key_checksum)"
    expect "the data survives helm uninstall" $'one\ntwo' "$(in_app first 'cat /data/greeting')"

    # With no other metadata node to ask, only the Secrets show that a cluster existed.
    kubectl -n apps delete pod first >/dev/null
    kubectl scale statefulset/dfs-meta --replicas 0 >/dev/null
    kubectl wait --for=delete pod --selector app.kubernetes.io/component=meta --timeout 2m >/dev/null
    kubectl delete pvc state-dfs-meta-1 >/dev/null
    kubectl scale statefulset/dfs-meta --replicas 1 >/dev/null
    eventually 180 "the first metadata pod fails to join" has_logged dfs-meta-1 "cannot join"
    note "ok: an empty metadata pod that finds no other node waits instead of creating a cluster"
    kubectl wait --for=condition=Ready=false pod/dfs-storage-1 --timeout 2m >/dev/null
    expect "without a leader, a storage pod becomes unready and is not restarted" 0 \
        "$(kubectl get pod dfs-storage-1 --output jsonpath='{.status.containerStatuses[0].restartCount}')"
    kubectl scale statefulset/dfs-meta --replicas 3 >/dev/null
    wait_ready dfs-meta-{1..3}
    expect "the metadata pod joins when the others return" "$authority" "$(authority_of dfs-meta-1)"
}

has_logged() { kubectl logs "$1" --container join | grep "$2"; }

# ---- main

while [ $# -gt 0 ]; do
    case $1 in
    --bin) bin=$(cd "$OLDPWD" && realpath -e "${2:?--bin takes a directory}") && shift ;;
    --keep) keep=1 ;;
    --down) stop_kubernetes && exit ;;
    -h | --help) usage && exit ;;
    *) usage >&2 && exit 2 ;;
    esac
    shift
done

[ "$(id -u)" = 0 ] || die "cannot run a kubelet without root: run this script as root"
need can_mount
need_docker
install_tools

say "Linting the chart"
"$tools/bin/helm" lint --strict --quiet $chart
"$tools/bin/helm" lint --strict --quiet $chart --set console.enabled=true,s3.enabled=true,s3.tlsSecret=tls,csi.snapshotter.enabled=true,meta.antiAffinity=required
"$tools/bin/helm" lint --strict --quiet $chart --set 'external.metaAddresses={meta:4001},external.tokenSecret=tokens'
# Each pod of a group needs a machine of its own, so groups cannot be installed here.
"$tools/bin/helm" lint --strict --quiet $chart --set storage.class=ssd,storage.groups.hdd.persistence.size=1Ti

if [ -z "$bin" ]; then
    say "Building the programs"
    need_toolchain
    build_programs --locked
    bin=$BIN
fi

stop_kubernetes
rm -rf "$work"
mkdir -p "$work"
trap finish EXIT
say "Building the image"
make_images
say "Starting Kubernetes"
start_kubernetes

check_installation
check_worker
check_sharing
check_size
check_copies
check_disruptions
check_reinstallation
say "The Kubernetes test passed in $SECONDS s"
