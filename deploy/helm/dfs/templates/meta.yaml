{{- define "dfs.metaEnv" -}}
{{ include "dfs.env" . }}
- {name: POD_NAMESPACE, value: {{ .Release.Namespace | quote }}}
- {name: POD_ADDRESS, value: "$(POD_NAME).{{ include "dfs.domain" (list . "meta") }}:4001"}
- {name: FIRST_POD_NAME, value: {{ include "dfs.name" . }}-meta-1}
- {name: SECRET_PREFIX, value: {{ include "dfs.name" . }}}
- {name: CSI_ROOT, value: {{ .Values.csi.root | quote }}}
- {name: DFS_CREDENTIALS, value: /var/lib/dfs/admin.pem}
{{- end -}}

{{- if not .Values.external.metaAddresses }}
{{- $name := include "dfs.name" . }}
{{- $component := list . "meta" }}
{{ include "dfs.serviceAndBudget" (list . "meta" 4001 4011) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
spec:
  serviceName: {{ $name }}-meta
  replicas: {{ .Values.meta.replicas }}
  ordinals: {start: 1}
  # No pod is ready without a quorum, so the pods must start together. Updates still restart one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels: {{- include "dfs.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.selector" $component | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: meta
        prometheus.io/scrape: "true"
        prometheus.io/port: "4011"
        {{- with .Values.meta.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      serviceAccountName: {{ $name }}-meta
      {{- include "dfs.pod" (list . .Values.meta) | nindent 6 }}
      {{- include "dfs.podSecurityContext" . | nindent 6 }}
      {{- include "dfs.antiAffinity" $component | nindent 6 }}
      initContainers:
        - name: join
          {{- include "dfs.image" . | nindent 10 }}
          command: [bash, /run/dfs/scripts/meta-init.sh]
          env: {{- include "dfs.metaEnv" . | nindent 12 }}
          {{- include "dfs.containerSecurityContext" . | nindent 10 }}
          resources: {{- toYaml .Values.auxiliaryResources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/dfs}
            - {name: scripts, mountPath: /run/dfs/scripts}
            - {name: service-account, mountPath: /run/dfs/service-account}
      containers:
        - name: meta
          {{- include "dfs.image" . | nindent 10 }}
          command: [bash, /run/dfs/scripts/meta.sh]
          args:
            - --name=$(POD_NAME)
            - --listen=0.0.0.0:4001
            - --advertise=$(POD_ADDRESS)
            - --metrics-listen=0.0.0.0:4011
            - --data-dir=/var/lib/dfs/meta
            - --replication={{ .Values.replication }}
            {{- with .Values.meta.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          env: {{- include "dfs.metaEnv" . | nindent 12 }}
          ports:
            - {name: rpc, containerPort: 4001}
            - {name: metrics, containerPort: 4011}
          {{- include "dfs.serverProbes" . | nindent 10 }}
          {{- include "dfs.containerSecurityContext" . | nindent 10 }}
          resources: {{- toYaml .Values.meta.resources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/dfs}
            - {name: scripts, mountPath: /run/dfs/scripts}
        - name: admin
          {{- include "dfs.image" . | nindent 10 }}
          command: [bash, /run/dfs/scripts/meta-admin.sh]
          env: {{- include "dfs.metaEnv" . | nindent 12 }}
          {{- include "dfs.containerSecurityContext" . | nindent 10 }}
          resources: {{- toYaml .Values.auxiliaryResources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/dfs}
            - {name: scripts, mountPath: /run/dfs/scripts}
            - {name: service-account, mountPath: /run/dfs/service-account}
      volumes:
        - name: scripts
          configMap: {name: {{ $name }}-config}
        {{- include "dfs.serviceAccountVolume" . | nindent 8 }}
  {{- include "dfs.volumeClaimTemplates" .Values.meta.persistence | nindent 2 }}
{{- end }}
