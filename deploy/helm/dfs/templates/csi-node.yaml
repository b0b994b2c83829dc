{{- if .Values.csi.enabled }}
{{- $node := .Values.csi.node }}
{{- $component := list . "csi-node" }}
{{- $socket := printf "%s/plugins/csi.dfs.io/csi.sock" $node.kubeletDir }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "dfs.metadata" $component | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "dfs.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.selector" $component | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: node
        {{- with $node.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "dfs.pod" (list . $node) | nindent 6 }}
      # The mounts run in the host's PID and network namespaces, so that they outlive this pod.
      hostPID: true
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      securityContext: {runAsUser: 0, runAsGroup: 0}
      initContainers:
        - name: join
          {{- include "dfs.image" . | nindent 10 }}
          command: [bash, /run/dfs/scripts/join.sh, {{ $node.stateDir }}/plugin.pem, csi-node-$(NODE_NAME)]
          env:
            {{- include "dfs.env" . | nindent 12 }}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          # SELinux does not let other containers write to a host directory.
          securityContext: {privileged: true}
          resources: {{- toYaml .Values.auxiliaryResources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: {{ $node.stateDir }}}
            - {name: scripts, mountPath: /run/dfs/scripts}
            - {name: join-token, mountPath: /run/dfs/join}
      containers:
        - name: node
          {{- include "dfs.image" . | nindent 10 }}
          command: [dfs-csi, node]
          args:
            - --endpoint=unix://{{ $socket }}
            - --root={{ .Values.csi.root }}
            - --credentials={{ $node.stateDir }}/plugin.pem
            - --node-id=$(NODE_NAME)
            - --registration-dir={{ $node.kubeletDir }}/plugins_registry
            - --state-dir={{ $node.stateDir }}
            {{- with $node.mountOptions }}
            - --mount-options={{ join "," . }}
            {{- end }}
          env:
            {{- include "dfs.env" . | nindent 12 }}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - {name: DFS_CSI_KEY_FILE, value: /run/dfs/key/key}
            # For `kubectl exec ... dfsctl mount status`.
            - {name: DFS_RUN_DIR, value: {{ $node.stateDir }}/run}
          securityContext: {privileged: true}
          resources: {{- toYaml $node.resources | nindent 12 }}
          volumeMounts:
            - {name: kubelet, mountPath: {{ $node.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: state, mountPath: {{ $node.stateDir }}}
            - {name: key, mountPath: /run/dfs/key}
      volumes:
        - {name: kubelet, hostPath: {path: {{ $node.kubeletDir }}, type: Directory}}
        - {name: state, hostPath: {path: {{ $node.stateDir }}, type: DirectoryOrCreate}}
        {{- include "dfs.keyVolume" . | nindent 8 }}
        {{- include "dfs.joinVolumes" (list . "node") | nindent 8 }}
{{- end }}
