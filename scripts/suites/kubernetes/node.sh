#!/usr/bin/env bash
# Runs a single-node Kubernetes for scripts/suites/kubernetes.sh, which starts it as process 1 of new PID, mount, network, UTS,
# IPC and cgroup namespaces. Everything ends with this process.
#
#   node.sh DIR     DIR holds images.tar, and receives the state, the logs and the file kubeconfig
#
# There is no kube-proxy: the API server listens on the address of its Service, and all other Services are headless. dnsmasq
# serves their EndpointSlices in place of CoreDNS.
. "$(dirname "$0")/../../lib/common.sh"

[ $$ = 1 ] || die "this script changes mounts and the network; run scripts/suites/kubernetes.sh instead"
work=$1
node_ip=10.200.0.1
api_ip=10.96.0.1
dns_ip=10.96.0.10
export KUBECONFIG=$work/kubeconfig

# start NAME COMMAND...
start() { "${@:2}" >"$work/logs/$1.log" 2>&1 & }

isolate_mounts() {
    local type mount_point options setting
    mkdir -p "$work"/{logs,lib,sysctl}
    mount -t tmpfs tmpfs /run
    mount -t tmpfs tmpfs /var/log
    mount --bind "$work/lib" /var/lib
    # A new mount shows only the cgroups of this namespace.
    findmnt --raw --noheadings --types cgroup,cgroup2 --output FSTYPE,TARGET,FS-OPTIONS >"$work/cgroup-mounts"
    while read -r type mount_point options; do
        umount "$mount_point"
        mount -t "$type" -o "$options" "$type" "$mount_point"
    done <"$work/cgroup-mounts"
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
        # With cgroup v2, a cgroup that delegates controllers cannot contain processes.
        mkdir /sys/fs/cgroup/init
        echo 1 >/sys/fs/cgroup/init/cgroup.procs
    fi
    # The kubelet would write these values to the machine's settings, which have no namespace.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${setting#*=}" >"$work/sysctl/${setting//\//.}"
        mount --bind "$work/sysctl/${setting//\//.}" "/proc/sys/${setting%=*}"
    done
    mount --make-rshared /
}

configure_network() {
    local address
    hostname node-1
    ip link set lo up
    for address in $node_ip $api_ip $dns_ip; do ip address add "$address/32" dev lo; done
    mkdir -p "$work/cni"
    cat >"$work/cni/pods.conflist" <<JSON
{"cniVersion": "0.4.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.244.0.0/16", "routes": [{"dst": "0.0.0.0/0"}]}}
]}
JSON
}

start_control_plane() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >"$work/tokens.csv"
    openssl genrsa -out "$work/service-account.key" 2048 2>/dev/null
    cat >"$KUBECONFIG" <<YAML
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$api_ip", certificate-authority: $work/pki/apiserver.crt}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: admin, namespace: dfs}}]
current-context: test
YAML
    start etcd etcd --data-dir /run/etcd
    start apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir "$work/pki" --secure-port 443 \
        --advertise-address $node_ip --service-cluster-ip-range 10.96.0.0/16 --allow-privileged \
        --kubelet-preferred-address-types InternalIP \
        --token-auth-file "$work/tokens.csv" --authorization-mode RBAC --service-account-issuer https://kubernetes.default.svc \
        --service-account-key-file "$work/service-account.key" --service-account-signing-key-file "$work/service-account.key"
    until kubectl get --raw /readyz >/dev/null 2>&1; do sleep 2; done
    start controller-manager kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --root-ca-file "$work/pki/apiserver.crt" --flex-volume-plugin-dir /var/lib/flex-volumes
    start scheduler kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
}

start_containerd() {
    cat >"$work/containerd.toml" <<TOML
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/dfs-kubernetes:pause"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$work/cni" }
TOML
    start containerd containerd --config "$work/containerd.toml"
    until [ -S /run/containerd/containerd.sock ]; do sleep 0.2; done
    ctr --namespace k8s.io images import "$work/images.tar"
}

start_kubelet() {
    cat >"$work/kubelet.yaml" <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$dns_ip]
clusterDomain: cluster.local
resolvConf: ""
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
makeIPTablesUtilChains: false
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 100Mi}
volumePluginDir: /var/lib/flex-volumes
YAML
    start kubelet kubelet --config "$work/kubelet.yaml" --kubeconfig "$KUBECONFIG" --node-ip $node_ip
}

# Writes a hosts file for each EndpointSlice. As in CoreDNS, only ready endpoints have a name.
serve_dns() {
    local dnsmasq_pid slice domain endpoints endpoint
    local template='{{.metadata.name}} {{index .metadata.labels "kubernetes.io/service-name"}}.{{.metadata.namespace}}'
    template+='{{range .endpoints}}{{if and .hostname .conditions.ready}} {{index .addresses 0}}={{.hostname}}{{end}}{{end}}{{"\n"}}'
    mkdir /run/hosts
    dnsmasq --keep-in-foreground --conf-file=/dev/null --log-facility=- --no-resolv --no-hosts --local=/#/ \
        --bind-interfaces --listen-address=$dns_ip --addn-hosts=/run/hosts &
    dnsmasq_pid=$!
    while sleep 1; do
        kubectl get endpointslices --all-namespaces --watch --output go-template="$template" || true
    done | while read -r slice domain endpoints; do
        for endpoint in $endpoints; do echo "${endpoint/=/ }.$domain.svc.cluster.local"; done >"/run/hosts/$slice"
        kill -HUP $dnsmasq_pid
    done
}

isolate_mounts
configure_network
start_containerd
start_control_plane
start_kubelet
start dns serve_dns
# Process 1 also reaps orphans, which bash does while it waits.
wait
