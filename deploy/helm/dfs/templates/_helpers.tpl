{{/* The prefix of all names. It leaves room for the suffixes within the 63 characters of a DNS label. */}}
{{- define "dfs.name" -}}
{{- ternary .Release.Name (printf "%s-dfs" .Release.Name) (contains "dfs" .Release.Name) | trunc 36 | trimSuffix "-" -}}
{{- end -}}

{{/* Takes (list $ COMPONENT). */}}
{{- define "dfs.selector" -}}
app.kubernetes.io/name: dfs
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* Takes (list $ COMPONENT). */}}
{{- define "dfs.labels" -}}
{{- $root := first . -}}
{{ include "dfs.selector" . }}
app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
helm.sh/chart: {{ $root.Chart.Name }}-{{ $root.Chart.Version }}
{{- end -}}

{{/* The name, namespace and labels of a component's object. Takes (list $ COMPONENT). */}}
{{- define "dfs.metadata" -}}
name: {{ include "dfs.name" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace }}
labels: {{- include "dfs.labels" . | nindent 2 }}
{{- end -}}

{{/* The DNS domain of the pods of a StatefulSet. Takes (list $ COMPONENT). */}}
{{- define "dfs.domain" -}}
{{- $root := first . -}}
{{ include "dfs.name" $root }}-{{ last . }}.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
{{- end -}}

{{- define "dfs.metaAddresses" -}}
{{- $addresses := .Values.external.metaAddresses -}}
{{- if not $addresses -}}
{{- range untilStep 1 (add1 .Values.meta.replicas | int) 1 -}}
{{- $host := printf "%s-meta-%d.%s" (include "dfs.name" $) . (include "dfs.domain" (list $ "meta")) -}}
{{- $addresses = append $addresses (printf "%s:4001" $host) -}}
{{- end -}}
{{- end -}}
{{- join "," $addresses -}}
{{- end -}}

{{/* Converts a scalar to text. Helm reads unquoted numbers as floats, which print as 2.0261227e+07. Takes (list NAME VALUE). */}}
{{- define "dfs.string" -}}
{{- $value := last . -}}
{{- if not (kindIs "float64" $value) -}}
{{- $value -}}
{{- else if and (eq $value (floor $value)) (lt $value 1e15) -}}
{{- int64 $value -}}
{{- else -}}
{{- fail (printf "cannot use %s: it was read as the number %v; put it in quotes" (first .) $value) -}}
{{- end -}}
{{- end -}}

{{- define "dfs.image" -}}
{{- $tag := include "dfs.string" (list "image.tag" (.Values.image.tag | default .Chart.AppVersion)) -}}
image: {{ printf "%s:%s" .Values.image.repository $tag | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end -}}

{{/* The addresses come from a ConfigMap so that changing meta.replicas restarts no pod. */}}
{{- define "dfs.env" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: DFS_META_ADDRS
  valueFrom: {configMapKeyRef: {name: {{ include "dfs.name" . }}-config, key: meta-addresses}}
{{- end -}}

{{/* The fields that all pod specifications share. Takes (list $ VALUES_OF_THE_COMPONENT). */}}
{{- define "dfs.pod" -}}
{{- $values := last . -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- end -}}

{{- define "dfs.podSecurityContext" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 4000
  runAsGroup: 4000
  fsGroup: 4000
  # Otherwise the kubelet would change the owner of every chunk file at each start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end -}}

{{- define "dfs.containerSecurityContext" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* Takes (list $ COMPONENT). */}}
{{- define "dfs.antiAffinity" -}}
{{- $selector := include "dfs.selector" . -}}
affinity:
  podAntiAffinity:
    {{- if eq (get (first .).Values (last .)).antiAffinity "required" }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {{- $selector | nindent 12 }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- $selector | nindent 14 }}
    {{- end }}
{{- end -}}

{{/*
The probes of a server. Only readiness depends on other nodes, and it does not affect DNS, so the probes cannot keep a quorum
from forming. A server responds once it has read its WAL or indexed its chunks, for which the startup probe allows two hours.
*/}}
{{- define "dfs.serverProbes" -}}
startupProbe:
  httpGet: {path: /livez, port: metrics}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 3600
livenessProbe:
  httpGet: {path: /livez, port: metrics}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: metrics}
  periodSeconds: 3
  timeoutSeconds: 3
{{- end -}}

{{/* The headless Service and the disruption budget of a StatefulSet. Takes (list $ COMPONENT PORT METRICS_PORT). */}}
{{- define "dfs.serviceAndBudget" -}}
{{- $component := slice . 0 2 -}}
apiVersion: v1
kind: Service
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
spec:
  clusterIP: None
  # The nodes must reach each other in order to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "dfs.selector" $component | nindent 4 }}
  ports:
    - {name: rpc, port: {{ index . 2 }}}
    - {name: metrics, port: {{ index . 3 }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "dfs.selector" $component | nindent 6 }}
{{- end -}}

{{/* Takes the `persistence` values of a component. */}}
{{- define "dfs.volumeClaimTemplates" -}}
volumeClaimTemplates:
  - metadata:
      name: state
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .storageClass }}
      storageClassName: {{ . | quote }}
      {{- end }}
      resources:
        requests: {storage: {{ .size | quote }}}
{{- end -}}

{{/* An init container that writes /var/lib/dfs/ROLE.pem to the volume `state`. Takes (list $ ROLE). */}}
{{- define "dfs.joinContainer" -}}
{{- $root := first . -}}
- name: join
  {{- include "dfs.image" $root | nindent 2 }}
  command: [bash, /run/dfs/scripts/join.sh, /var/lib/dfs/{{ last . }}.pem, $(POD_NAME)]
  env: {{- include "dfs.env" $root | nindent 4 }}
  {{- include "dfs.containerSecurityContext" $root | nindent 2 }}
  resources: {{- toYaml $root.Values.auxiliaryResources | nindent 4 }}
  volumeMounts:
    - {name: state, mountPath: /var/lib/dfs}
    - {name: scripts, mountPath: /run/dfs/scripts}
    - {name: join-token, mountPath: /run/dfs/join}
{{- end -}}

{{/* The volumes of dfs.joinContainer, except `state`. Takes (list $ ROLE). */}}
{{- define "dfs.joinVolumes" -}}
{{- $root := first . -}}
- name: scripts
  configMap: {name: {{ include "dfs.name" $root }}-config}
- name: join-token
  secret:
    secretName: {{ $root.Values.external.tokenSecret | default (printf "%s-%s-token" (include "dfs.name" $root) (last .)) }}
    defaultMode: 0440
    # Naming the key makes the kubelet delay the pod until the token exists.
    items: [{key: {{ ternary (last .) "token" (not (empty $root.Values.external.tokenSecret)) }}, path: token}]
{{- end -}}

{{/* The driver key, which only the containers of the two CSI plugins may mount. */}}
{{- define "dfs.keyVolume" -}}
- name: key
  secret:
    secretName: {{ .Values.csi.keySecret | default (printf "%s-csi-key" (include "dfs.name" .)) }}
    defaultMode: 0440
    items: [{key: key, path: key}]
{{- end -}}

{{/* Access to the Kubernetes API, as a volume so that only the containers that need it mount it. */}}
{{- define "dfs.serviceAccountVolume" -}}
- name: service-account
  projected:
    sources:
      - serviceAccountToken: {path: token}
      - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
      - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end -}}
