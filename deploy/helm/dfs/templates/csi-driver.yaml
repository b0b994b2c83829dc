{{- if .Values.csi.enabled }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.dfs.io
  labels: {{- include "dfs.labels" (list . "csi") | nindent 4 }}
spec:
  attachRequired: false
  podInfoOnMount: false
  # The root of a new volume has mode 0777, and changing the owner of a shared tree at each pod start would be slow.
  fsGroupPolicy: None
  volumeLifecycleModes: [Persistent]
{{- if .Values.storageClass.create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .Values.storageClass.name }}
  labels: {{- include "dfs.labels" (list . "csi") | nindent 4 }}
provisioner: csi.dfs.io
allowVolumeExpansion: true
reclaimPolicy: {{ .Values.storageClass.reclaimPolicy }}
{{- with .Values.storageClass.parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ $key }}: {{ include "dfs.string" (list (print "storageClass.parameters." $key) $value) | quote }}
  {{- end }}
{{- end }}
{{- with .Values.storageClass.mountOptions }}
mountOptions: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- if and .Values.csi.snapshotter.enabled .Values.volumeSnapshotClass.create }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.volumeSnapshotClass.name }}
  labels: {{- include "dfs.labels" (list . "csi") | nindent 4 }}
driver: csi.dfs.io
deletionPolicy: {{ .Values.volumeSnapshotClass.deletionPolicy }}
{{- end }}
{{- end }}
