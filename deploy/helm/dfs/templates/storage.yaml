{{/* One group of storage nodes. Takes (list $ COMPONENT VALUES_OF_THE_GROUP HOST_PORT); the port is 0 for none. */}}
{{- define "dfs.storageGroup" -}}
{{- $component := slice . 0 2 }}
{{- $values := index . 2 }}
{{- $hostPort := index . 3 }}
{{- with first . }}
{{ include "dfs.serviceAndBudget" (concat $component (list 4000 4010)) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
spec:
  serviceName: {{ include "dfs.name" . }}-{{ last $component }}
  replicas: {{ $values.replicas }}
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels: {{- include "dfs.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.selector" $component | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: storage
        prometheus.io/scrape: "true"
        prometheus.io/port: "4010"
        {{- with $values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "dfs.pod" (list . $values) | nindent 6 }}
      {{- include "dfs.podSecurityContext" . | nindent 6 }}
      {{- /* A host port already keeps the pods of a group apart. */}}
      {{- if not $hostPort }}{{ include "dfs.antiAffinity" $component | nindent 6 }}{{ end }}
      initContainers: {{- include "dfs.joinContainer" (list . "storage") | nindent 8 }}
      containers:
        - name: storage
          {{- include "dfs.image" . | nindent 10 }}
          command: [dfs-storage]
          args:
            - --name=$(POD_NAME)
            - --listen=0.0.0.0:4000
            {{- if $hostPort }}
            - --advertise=$(HOST_IP):{{ $hostPort }}
            {{- else }}
            - --advertise=$(POD_NAME).{{ include "dfs.domain" $component }}:4000
            {{- end }}
            - --metrics-listen=0.0.0.0:4010
            - --data-dir=/var/lib/dfs/storage
            - --meta=$(DFS_META_ADDRS)
            {{- with $values.class }}
            - --class={{ . }}
            {{- end }}
            {{- with $values.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          env:
            {{- include "dfs.env" . | nindent 12 }}
            {{- if $hostPort }}
            # Racks are only a preference. The same host keeps replicas off one machine even while another is down.
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            {{- else }}
            # Every pod has its own host name, so only the rack shows which pods share a machine.
            {{- end }}
            - name: DFS_STORAGE_RACK
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          ports:
            - {name: rpc, containerPort: 4000{{ with $hostPort }}, hostPort: {{ . }}{{ end }}}
            - {name: metrics, containerPort: 4010}
          {{- include "dfs.serverProbes" . | nindent 10 }}
          {{- include "dfs.containerSecurityContext" . | nindent 10 }}
          resources: {{- toYaml $values.resources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/dfs}
      volumes: {{- include "dfs.joinVolumes" (list . "storage") | nindent 8 }}
  {{- include "dfs.volumeClaimTemplates" $values.persistence | nindent 2 }}
{{- end }}
{{- end -}}

{{- if not .Values.external.metaAddresses }}
{{- $base := .Values.storage }}
{{- include "dfs.storageGroup" (list . "storage" $base (ternary 0 4000 (empty $base.groups))) }}
{{- $ports := list 0 4000 }}
{{- range $class, $group := $base.groups }}
{{- $values := deepCopy $base }}
{{- range $key, $value := $group }}{{ $_ := set $values $key $value }}{{ end }}
{{- $_ := set $values "persistence" (mergeOverwrite (deepCopy $base.persistence) $values.persistence) }}
{{- $_ := set $values "class" $class }}
{{- $port := $values.port | default 4002 | int }}
{{- $component := print "storage-" $class }}
{{- /* Kubernetes appends 11 characters to the name of a StatefulSet for a label, which has at most 63. */}}
{{- if or (not (regexMatch "^[a-z]([a-z0-9-]{0,30}[a-z0-9])?$" $class)) (gt (len (print (include "dfs.name" $) "-" $component)) 52) }}
{{- fail (printf "cannot use storage.groups.%s: choose a short name of lowercase letters, digits and hyphens" $class) }}
{{- end }}
{{- if has $port $ports }}
{{- fail (printf "cannot use port %d for storage.groups.%s: give each group its own `port`, other than 4000" $port $class) }}
{{- end }}
{{- $ports = append $ports $port }}
{{- if and $.Values.csi.enabled $.Values.storageClass.create (eq $values.persistence.storageClass $.Values.storageClass.name) }}
{{- fail (printf "cannot use storage.groups.%s.persistence.storageClass: dfs cannot store its data in itself; name a class of local disks" $class) }}
{{- end }}
---
{{- include "dfs.storageGroup" (list $ $component $values $port) }}
{{- end }}
{{- end }}
