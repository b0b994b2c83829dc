{{- if .Values.csi.enabled }}
{{- $csi := .Values.csi }}
{{- $name := printf "%s-csi-controller" (include "dfs.name" .) }}
{{- $component := list . "csi-controller" }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
spec:
  # The controller serializes the operations on a volume in memory, so only one may run.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "dfs.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.selector" $component | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: controller
        {{- with $csi.controller.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "dfs.pod" (list . $csi.controller) | nindent 6 }}
      {{- include "dfs.podSecurityContext" . | nindent 6 }}
      initContainers: {{- include "dfs.joinContainer" (list . "admin") | nindent 8 }}
      containers:
        - name: controller
          {{- include "dfs.image" . | nindent 10 }}
          command: [dfs-csi, controller]
          args:
            - --endpoint=unix:///run/csi/csi.sock
            - --root={{ $csi.root }}
            - --credentials=/var/lib/dfs/admin.pem
            {{- with $csi.controller.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          env:
            {{- include "dfs.env" . | nindent 12 }}
            - {name: DFS_CSI_KEY_FILE, value: /run/dfs/key/key}
          {{- include "dfs.containerSecurityContext" . | nindent 10 }}
          resources: {{- toYaml $csi.controller.resources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/dfs}
            - {name: key, mountPath: /run/dfs/key}
            - {name: socket, mountPath: /run/csi}
        {{- range $sidecar := list "provisioner" "resizer" "snapshotter" }}
        {{- $values := get $csi $sidecar }}
        {{- if $values.enabled }}
        - name: {{ $sidecar }}
          image: {{ $values.image | quote }}
          args:
            - --csi-address=/run/csi/csi.sock
            - --timeout=2m
            {{- if eq $sidecar "resizer" }}
            # Expansion is online, so the resizer need not watch pods.
            - --handle-volume-inuse-error=false
            {{- end }}
          {{- include "dfs.containerSecurityContext" $ | nindent 10 }}
          resources: {{- toYaml $.Values.auxiliaryResources | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
            - {name: service-account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount}
        {{- end }}
        {{- end }}
      volumes:
        - {name: state, emptyDir: {medium: Memory}}
        - {name: socket, emptyDir: {}}
        {{- include "dfs.keyVolume" . | nindent 8 }}
        {{- include "dfs.joinVolumes" (list . "admin") | nindent 8 }}
        {{- include "dfs.serviceAccountVolume" . | nindent 8 }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
---
# Only the sidecars use the Kubernetes API. They need no access to Secrets.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- include "dfs.labels" $component | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  {{- if $csi.provisioner.enabled }}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotcontents], verbs: [get, list]}
  {{- end }}
  {{- if $csi.resizer.enabled }}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  {{- end }}
  {{- if $csi.snapshotter.enabled }}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "dfs.labels" $component | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
{{- end }}
