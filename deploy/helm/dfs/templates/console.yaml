{{- if .Values.console.enabled }}
{{- $component := list . "console" }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
spec:
  replicas: 1
  # Each pod has its own login token.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "dfs.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.selector" $component | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: console
        {{- with .Values.console.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "dfs.pod" (list . .Values.console) | nindent 6 }}
      {{- include "dfs.podSecurityContext" . | nindent 6 }}
      initContainers: {{- include "dfs.joinContainer" (list . "admin") | nindent 8 }}
      containers:
        - name: console
          {{- include "dfs.image" . | nindent 10 }}
          command: [dfsctl, console, "--listen=127.0.0.1:4080", --credentials=/var/lib/dfs/admin.pem]
          env: {{- include "dfs.env" . | nindent 12 }}
          {{- include "dfs.containerSecurityContext" . | nindent 10 }}
          resources: {{- toYaml .Values.console.resources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/dfs}
      volumes:
        - {name: state, emptyDir: {medium: Memory}}
        {{- include "dfs.joinVolumes" (list . "admin") | nindent 8 }}
{{- end }}
