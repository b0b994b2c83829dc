{{- if ne (empty .Values.external.metaAddresses) (empty .Values.external.tokenSecret) }}
{{- fail "cannot use an external cluster: set both external.metaAddresses and external.tokenSecret" }}
{{- end }}
{{- if not .Values.external.metaAddresses }}
{{- if not (has (int .Values.meta.replicas) (list 1 3 5)) }}
{{- fail "cannot use meta.replicas: it must be 1, 3 or 5" }}
{{- end }}
{{- if and .Release.IsInstall (lt (int .Values.storage.replicas) (int .Values.replication)) }}
{{- fail "cannot use storage.replicas: it is less than replication; raise the former or lower the latter" }}
{{- end }}
{{- range list "meta" "storage" }}
{{- $values := get $.Values . }}
{{- if not (has $values.antiAffinity (list "preferred" "required")) }}
{{- fail (printf "cannot use %s.antiAffinity: it must be preferred or required" .) }}
{{- end }}
{{- if and $.Values.csi.enabled $.Values.storageClass.create (eq $values.persistence.storageClass $.Values.storageClass.name) }}
{{- fail (printf "cannot use %s.persistence.storageClass: dfs cannot store its data in itself; name a class of local disks" .) }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "dfs.metadata" (list . "config") | nindent 2 }}
data:
  meta-addresses: {{ include "dfs.metaAddresses" . | quote }}
  {{- (.Files.Glob "files/*.sh").AsConfig | nindent 2 }}
