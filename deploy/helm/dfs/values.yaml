# docs/operations/kubernetes.md in the dfs repository describes installation and operation.

image:
  # Built from deploy/Dockerfile. No public image exists, so name your own registry.
  repository: dfs
  # Default: the chart's appVersion. Put a tag such as "1.0" in quotes.
  tag: ""
  pullPolicy: IfNotPresent
  # For example [{name: registry-login}].
  pullSecrets: []

# The DNS domain of the Kubernetes cluster. It is part of the nodes' addresses and must not change after installation.
clusterDomain: cluster.local

# To install only the driver, for a dfs cluster that runs elsewhere, set both values. `meta` and `storage` are then ignored.
external:
  # Addresses of the metadata nodes, for example [meta1.example.org:4001].
  metaAddresses: []
  # Name of a Secret with two join tokens:
  #   admin: dfsctl token create --ttl 3650d --role admin
  #   node:  dfsctl token create --ttl 3650d --role client --path /csi/records --ro
  tokenSecret: ""

# Initial number of replicas of each chunk. Change it later with `dfsctl policy set --cluster`.
replication: 3

meta:
  # 1, 3 or 5. Run `dfsctl meta remove` before you lower it.
  replicas: 3
  # Kubernetes does not allow changing these after installation. Never use the StorageClass of this chart.
  persistence:
    # Default: the cluster's default StorageClass.
    storageClass: ""
    size: 10Gi
  # `required` never puts two of these pods on one node; use it in production. `preferred` also works on small clusters.
  antiAffinity: preferred
  # Further options of dfs-meta, for example [--cache-size=1G].
  extraArgs: []
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 2Gi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}

storage:
  # One more than `replication`, so that lost replicas can be re-created. Drain and remove nodes before you lower it.
  replicas: 4
  # The storage class of dfs that these nodes have. Default: ssd or hdd, as detected; virtual disks count as ssd.
  class: ""
  persistence:
    storageClass: ""
    size: 100Gi
  antiAffinity: preferred
  # Further options of dfs-storage, for example [--memory=512M]. Add --capacity if the volume shares its file system.
  extraArgs: []
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 2Gi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  # Further groups of storage nodes by their class, each a StatefulSet. A group inherits the values above that it omits:
  #   hdd: {replicas: 6, persistence: {storageClass: local-hdd, size: 8Ti}, nodeSelector: {disks: hdd}}
  # With groups, every storage pod is reached through a port of its Kubernetes node, so that dfs never puts two replicas on
  # one machine. A Kubernetes node then runs at most one pod of each group. The pods above use port 4000, and a group uses
  # its `port`, by default 4002.
  groups: {}

# During a rolling update, the time for which a server must be ready before the next one is restarted. A restarted pod has a
# new IP address, so this should be at least the time for which the cluster DNS caches the old one (CoreDNS: 30 s).
minReadySeconds: 30

# Resources of the init containers, the metadata pods' admin container and the CSI sidecars.
auxiliaryResources:
  requests: {cpu: 10m, memory: 32Mi}
  limits: {memory: 512Mi}

# The CSI driver csi.dfs.io. Only one release in a Kubernetes cluster can enable it.
csi:
  enabled: true
  # Directory in dfs for the volumes. Kubernetes clusters that share a dfs cluster need different ones. Never change it.
  root: /csi
  # Name of a Secret whose entry `key` has at least 32 random bytes, from which the join tokens of the volumes are derived.
  # Default: the chart generates one. Set this with `helm template` or Argo CD, which would generate another key each time.
  keySecret: ""

  controller:
    # Further options of `dfs-csi controller`.
    extraArgs: []
    resources:
      requests: {cpu: 50m, memory: 64Mi}
      limits: {memory: 1Gi}
    nodeSelector: {}
    tolerations: []
    priorityClassName: ""
    podAnnotations: {}

  # The standard sidecars, which translate Kubernetes objects into calls of the controller.
  provisioner:
    enabled: true
    image: registry.k8s.io/sig-storage/csi-provisioner:v5.2.0
  resizer:
    enabled: true
    image: registry.k8s.io/sig-storage/csi-resizer:v1.13.2
  snapshotter:
    # Needs the VolumeSnapshot CRDs and the snapshot controller, which many clusters do not have.
    enabled: false
    image: registry.k8s.io/sig-storage/csi-snapshotter:v8.2.0

  node:
    # The kubelet's --root-dir.
    kubeletDir: /var/lib/kubelet
    # Directory on each node for the programs, credentials and logs of the mounts.
    stateDir: /var/lib/dfs-csi
    # Options of every mount, for example [mem=512M].
    mountOptions: []
    # The mounts run outside of the pod, and these limits do not apply to them.
    resources:
      requests: {cpu: 10m, memory: 32Mi}
      limits: {memory: 512Mi}
    nodeSelector: {kubernetes.io/os: linux}
    tolerations: [{operator: Exists}]
    # The mounts inherit the OOM score of this class.
    priorityClassName: system-node-critical
    podAnnotations: {}

storageClass:
  create: true
  name: dfs
  # Delete or Retain.
  reclaimPolicy: Delete
  # Settings of each volume, for example {replicas: "2", trashRetention: 7d, writeOnce: "true", bytesPerInode: "1024"}.
  parameters:
    # Removed files do not count against a volume's size, so with a trash one pod could fill the cluster.
    trashRetention: "0"
  # Options of mount.dfs, for example [direct_io].
  mountOptions: []

# Created if csi.snapshotter is enabled.
volumeSnapshotClass:
  create: true
  name: dfs
  # Delete or Retain.
  deletionPolicy: Delete

# The S3 gateway, behind a Service on port 4090.
s3:
  enabled: false
  replicas: 2
  # Name of a Secret of the type kubernetes.io/tls. Default: the cluster's authority certifies the name of the Service.
  tlsSecret: ""
  # Further host names for that default certificate.
  tlsNames: []
  # Further options of dfs-s3.
  extraArgs: []
  antiAffinity: preferred
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}

# Runs the scheduled mirrors and backups. Enable it in a cluster that has any. One replica takes over from another.
worker:
  enabled: false
  replicas: 1
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}

# The web console. It listens on the pod's loopback address, for `kubectl port-forward`.
console:
  enabled: false
  resources:
    requests: {cpu: 10m, memory: 64Mi}
    limits: {memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
