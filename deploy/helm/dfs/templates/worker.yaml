{{- if .Values.worker.enabled }}
{{- $component := list . "worker" }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
spec:
  replicas: {{ .Values.worker.replicas }}
  selector:
    matchLabels: {{- include "dfs.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.selector" $component | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: worker
        {{- with .Values.worker.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "dfs.pod" (list . .Values.worker) | nindent 6 }}
      {{- include "dfs.podSecurityContext" . | nindent 6 }}
      initContainers: {{- include "dfs.joinContainer" (list . "admin") | nindent 8 }}
      containers:
        - name: worker
          {{- include "dfs.image" . | nindent 10 }}
          command: [dfsctl, worker, --log=info, --credentials=/var/lib/dfs/admin.pem]
          env: {{- include "dfs.env" . | nindent 12 }}
          {{- include "dfs.containerSecurityContext" . | nindent 10 }}
          resources: {{- toYaml .Values.worker.resources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/dfs}
      volumes:
        - {name: state, emptyDir: {medium: Memory}}
        {{- include "dfs.joinVolumes" (list . "admin") | nindent 8 }}
{{- end }}
