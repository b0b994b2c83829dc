{{- if not .Values.external.metaAddresses }}
{{- $name := include "dfs.name" . }}
{{- range list "meta" "storage" "admin" "node" "s3" }}
# The first metadata pod fills in the token, so it is in neither the values nor the release history.
apiVersion: v1
kind: Secret
metadata:
  {{- include "dfs.metadata" (list $ (printf "%s-token" .)) | nindent 2 }}
  annotations:
    # The Secret records that the cluster exists, so it must last as long as the PersistentVolumeClaims.
    helm.sh/resource-policy: keep
type: Opaque
---
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "dfs.metadata" (list . "meta") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "dfs.metadata" (list . "meta") | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-meta-token, {{ $name }}-storage-token, {{ $name }}-admin-token, {{ $name }}-node-token, {{ $name }}-s3-token]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "dfs.metadata" (list . "meta") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-meta}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-meta, namespace: {{ .Release.Namespace }}}
{{- end }}
