{{- $name := printf "%s-csi-key" (include "dfs.name" .) }}
{{- if and .Values.csi.enabled (not .Values.csi.keySecret) (not (lookup "v1" "Secret" .Release.Namespace $name)) }}
# The key from which the join tokens of the volumes are derived. Helm does not manage the objects of a hook, so an existing key
# survives upgrades and uninstallation, and a rollback cannot restore one that was replaced.
apiVersion: v1
kind: Secret
metadata:
  {{- include "dfs.metadata" (list . "csi-key") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
type: Opaque
data:
  key: {{ randAlphaNum 64 | b64enc | quote }}
{{- end }}
