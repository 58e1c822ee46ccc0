{{- if (.Values.cache).replicas }}
{{- $cache := list . "cache" }}
{{- $tls := required "cache.tlsSecret is missing: name a Secret with ca.crt, tls.crt and tls.key for the caches" .Values.cache.tlsSecret }}
# Clients choose a cache by its name, so each pod needs a stable one.
apiVersion: v1
kind: Service
metadata: {{- include "nokv.metadata" $cache | nindent 2 }}
spec:
  clusterIP: None
  selector: {{- include "nokv.selector" $cache | nindent 4 }}
  ports:
    - {name: https, port: 7401, targetPort: https}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "nokv.metadata" $cache | nindent 2 }}
spec:
  replicas: {{ .Values.cache.replicas }}
  serviceName: {{ include "nokv.name" . }}-cache
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "nokv.selector" $cache | nindent 6 }}
  template:
    metadata:
      labels: {{- include "nokv.labels" $cache | nindent 8 }}
        {{- include "nokv.identityLabel" $ | nindent 8 }}
    spec:
      {{- include "nokv.pod" . | nindent 6 }}
      serviceAccountName: {{ include "nokv.name" . }}-bucket
      securityContext: {fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch}
      nodeSelector: {{ toJson .Values.cache.nodeSelector }}
      containers:
        - name: cache
          {{- include "nokv.image" . | nindent 10 }}
          command: [nokv, cache, serve]
          args:
            - --dir=/var/cache/nokv
            - --size={{ .Values.cache.size }}
            - --listen=[$(POD_IP)]:7401
            - --metrics=[$(POD_IP)]:7402
            - --cert=/etc/nokv/own/tls.crt
            - --key=/etc/nokv/own/tls.key
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- include "nokv.clientEnv" . | nindent 12 }}
          {{- with .Values.bucket.secret }}
            - {name: NOKV_BUCKET_KEYS, value: /etc/nokv/bucket}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: https, containerPort: 7401}
            - {name: metrics, containerPort: 7402}
          readinessProbe:
            httpGet: {path: /metrics, port: metrics}
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.cache.resources }}
          {{- include "nokv.unprivileged" . | nindent 10 }}
          volumeMounts:
            - {name: objects, mountPath: /var/cache/nokv}
            - {name: own, mountPath: /etc/nokv/own}
            - {name: tls, mountPath: /etc/nokv/tls}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.bucket.secret }}
            - {name: bucket, mountPath: /etc/nokv/bucket}
            {{- end }}
      volumes:
        - {name: own, secret: {secretName: {{ quote $tls }}, defaultMode: 288}} # 0440
        - {name: tls, secret: {secretName: {{ include "nokv.clientSecret" . }}, defaultMode: 288}}
        - {name: tmp, emptyDir: {}}
        {{- with .Values.bucket.secret }}
        - {name: bucket, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: objects}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.cache.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.cache.storage }}}
{{- end }}
