{{- if not .Values.external.metaAddresses }}
{{- $component := list . "storage" }}
{{ include "dfs.serviceAndBudget" (list . "storage" 4000 4010) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
spec:
  serviceName: {{ include "dfs.name" . }}-storage
  replicas: {{ .Values.storage.replicas }}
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
        {{- with .Values.storage.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "dfs.pod" (list . .Values.storage) | nindent 6 }}
      {{- include "dfs.podSecurityContext" . | nindent 6 }}
      {{- include "dfs.antiAffinity" $component | nindent 6 }}
      initContainers: {{- include "dfs.joinContainer" $component | nindent 8 }}
      containers:
        - name: storage
          {{- include "dfs.image" . | nindent 10 }}
          command: [dfs-storage]
          args:
            - --name=$(POD_NAME)
            - --listen=0.0.0.0:4000
            - --advertise=$(POD_NAME).{{ include "dfs.domain" $component }}:4000
            - --metrics-listen=0.0.0.0:4010
            - --data-dir=/var/lib/dfs/storage
            - --meta=$(DFS_META_ADDRS)
            {{- with .Values.storage.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          env:
            {{- include "dfs.env" . | nindent 12 }}
            # Every pod has its own host name, so only the rack shows which pods share a machine.
            - name: DFS_STORAGE_RACK
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          ports:
            - {name: rpc, containerPort: 4000}
            - {name: metrics, containerPort: 4010}
          {{- include "dfs.serverProbes" . | nindent 10 }}
          {{- include "dfs.containerSecurityContext" . | nindent 10 }}
          resources: {{- toYaml .Values.storage.resources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/dfs}
      volumes: {{- include "dfs.joinVolumes" $component | nindent 8 }}
  {{- include "dfs.volumeClaimTemplates" .Values.storage.persistence | nindent 2 }}
{{- end }}
