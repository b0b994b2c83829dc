{{- if .Values.s3.enabled }}
{{- $component := list . "s3" }}
{{- $service := printf "%s-s3.%s.svc" (include "dfs.name" .) .Release.Namespace }}
apiVersion: v1
kind: Service
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
spec:
  selector: {{- include "dfs.selector" $component | nindent 4 }}
  ports:
    - {name: https, port: 4090}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
spec:
  replicas: {{ .Values.s3.replicas }}
  selector:
    matchLabels: {{- include "dfs.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.selector" $component | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: s3
        prometheus.io/scrape: "true"
        prometheus.io/port: "4091"
        {{- with .Values.s3.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "dfs.pod" (list . .Values.s3) | nindent 6 }}
      {{- include "dfs.podSecurityContext" . | nindent 6 }}
      {{- include "dfs.antiAffinity" $component | nindent 6 }}
      initContainers: {{- include "dfs.joinContainer" $component | nindent 8 }}
      containers:
        - name: s3
          {{- include "dfs.image" . | nindent 10 }}
          command: [dfs-s3]
          args:
            - --listen=0.0.0.0:4090
            - --metrics-listen=0.0.0.0:4091
            - --credentials=/var/lib/dfs/s3.pem
            - --meta=$(DFS_META_ADDRS)
            {{- if .Values.s3.tlsSecret }}
            - --tls-cert=/run/dfs/tls/tls.crt
            - --tls-key=/run/dfs/tls/tls.key
            {{- else }}
            - --tls-name={{ concat (list $service (printf "%s.%s" $service .Values.clusterDomain)) .Values.s3.tlsNames | join "," }}
            {{- end }}
            {{- with .Values.s3.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          env: {{- include "dfs.env" . | nindent 12 }}
          ports:
            - {name: https, containerPort: 4090}
            - {name: metrics, containerPort: 4091}
          {{- include "dfs.serverProbes" . | nindent 10 }}
          {{- include "dfs.containerSecurityContext" . | nindent 10 }}
          resources: {{- toYaml .Values.s3.resources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/dfs}
            {{- if .Values.s3.tlsSecret }}
            - {name: tls, mountPath: /run/dfs/tls}
            {{- end }}
      volumes:
        - {name: state, emptyDir: {medium: Memory}}
        {{- with .Values.s3.tlsSecret }}
        - {name: tls, secret: {secretName: {{ . | quote }}, defaultMode: 0440}}
        {{- end }}
        {{- include "dfs.joinVolumes" $component | nindent 8 }}
{{- end }}
