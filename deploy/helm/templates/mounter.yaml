{{- $mounter := list . "mounter" }}
{{- $kubelet := clean .Values.driver.kubeletDir }}
{{- $folder := printf "%s/plugins/%s" $kubelet .Values.driver.name }}
# Runs the mounts of a machine. They end with this pod, so no upgrade replaces it by itself.
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "nokv.metadata" $mounter | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "nokv.selector" $mounter | nindent 6 }}
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      labels: {{- include "nokv.labels" $mounter | nindent 8 }}
        {{- include "nokv.identityLabel" $ | nindent 8 }}
    spec:
      {{- include "nokv.pod" . | nindent 6 }}
      serviceAccountName: {{ include "nokv.name" . }}-bucket
      priorityClassName: system-node-critical
      nodeSelector: {{ toJson .Values.driver.nodeSelector }}
      tolerations: [{operator: Exists}]
      hostPID: true # A mount reads the groups of its callers from /proc.
      terminationGracePeriodSeconds: 120
      containers:
        - name: mounter
          {{- include "nokv.image" . | nindent 10 }}
          command: [nokv, csi, mounter]
          args:
            - {{ printf "--socket=%s/mounter.sock" $folder | quote }}
            - --memory={{ .Values.driver.memory }}
            - --cache-dir=/var/cache/nokv
            - --cache-size={{ .Values.driver.cacheSize }}
            - --metrics=0.0.0.0:9567
            {{- if .Values.bucket.secret }}
            - --variables=/etc/nokv/bucket
            {{- end }}
          env: {{- include "nokv.clientEnv" . | nindent 12 }}
            {{- with (.Values.cache).replicas }}
            {{- $cache := print (include "nokv.name" $) "-cache" }}
            - name: NOKV_SHARED_CACHE
              value: {{ range until (int .) }}{{ if . }},{{ end }}{{ $cache }}-{{ . }}.{{ $cache }}.{{ $.Release.Namespace }}.svc{{ end }}
            - {name: NOKV_SHARED_CACHE_CA, value: /etc/nokv/caches/ca.crt}
            {{- end }}
          {{- with .Values.bucket.secret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: metrics, containerPort: 9567}
          readinessProbe: # A liveness probe would end all mounts of a busy machine.
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.driver.resources }}
          securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0, readOnlyRootFilesystem: true}
          volumeMounts:
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
            - {name: sys, mountPath: /sys}
            - {name: cache, mountPath: /var/cache/nokv}
            - {name: tls, mountPath: /etc/nokv/tls}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.bucket.secret }}
            - {name: bucket, mountPath: /etc/nokv/bucket}
            {{- end }}
            {{- if (.Values.cache).replicas }}
            - {name: caches, mountPath: /etc/nokv/caches}
            {{- end }}
      volumes:
        - {name: kubelet, hostPath: {path: {{ quote $kubelet }}, type: Directory}}
        - {name: plugin, hostPath: {path: {{ quote $folder }}, type: DirectoryOrCreate}}
        - {name: sys, hostPath: {path: /sys, type: Directory}} # for the read-ahead in class/bdi
        - {name: cache, hostPath: {path: {{ quote .Values.driver.cacheDir }}, type: DirectoryOrCreate}}
        - {name: tls, secret: {secretName: {{ include "nokv.clientSecret" . }}, defaultMode: 256}} # 0400
        - {name: tmp, emptyDir: {}}
        {{- if (.Values.cache).replicas }}
        - {name: caches, secret: {secretName: {{ quote .Values.cache.tlsSecret }}, items: [{key: ca.crt, path: ca.crt}]}}
        {{- end }}
        {{- with .Values.bucket.secret }}
        - {name: bucket, secret: {secretName: {{ quote . }}, defaultMode: 256}}
        {{- end }}
