{{- $plugin := list . "plugin" }}
{{- $kubelet := clean .Values.driver.kubeletDir }}
{{- $folder := printf "%s/plugins/%s" $kubelet .Values.driver.name }}
# Answers the kubelet. It runs no mount, so it can restart at any time.
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "nokv.metadata" $plugin | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "nokv.selector" $plugin | nindent 6 }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels: {{- include "nokv.labels" $plugin | nindent 8 }}
    spec:
      {{- include "nokv.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {{ toJson .Values.driver.nodeSelector }}
      tolerations: [{operator: Exists}]
      containers:
        - name: plugin
          {{- include "nokv.image" . | nindent 10 }}
          command: [nokv, csi, node]
          args:
            - {{ printf "--endpoint=unix://%s/csi.sock" $folder | quote }}
            - {{ printf "--mounter=%s/mounter.sock" $folder | quote }}
            - --name={{ .Values.driver.name }}
            - --node-id=$(MACHINE)
            - --max-volumes={{ int .Values.driver.maxVolumes }}
          env:
            - name: MACHINE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 10m, memory: 64Mi}
          securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0, readOnlyRootFilesystem: true}
          volumeMounts:
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
            - {name: tmp, mountPath: /tmp}
        - name: registrar
          image: {{ quote .Values.driver.images.registrar }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          args:
            - --csi-address=/csi/csi.sock
            - {{ printf "--kubelet-registration-path=%s/csi.sock" $folder | quote }}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
          securityContext:
            runAsUser: 0
            readOnlyRootFilesystem: true
            {{- if .Values.driver.privilegedRegistrar }}
            privileged: true
            {{- else }}
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            {{- end }}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: registry, mountPath: /registration}
      volumes:
        - {name: kubelet, hostPath: {path: {{ quote $kubelet }}, type: Directory}}
        - {name: plugin, hostPath: {path: {{ quote $folder }}, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: {{ print $kubelet "/plugins_registry" | quote }}, type: Directory}}
        - {name: tmp, emptyDir: {}}
