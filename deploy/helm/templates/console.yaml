{{- if (.Values.console).host }}
{{- $console := list . "console" }}
{{- $secret := required "console.tlsSecret is missing: name a Secret with tls.crt and tls.key for console.host" .Values.console.tlsSecret }}
apiVersion: v1
kind: Service
metadata: {{- include "nokv.metadata" $console | nindent 2 }}
spec:
  type: {{ .Values.console.serviceType }}
  selector: {{- include "nokv.selector" $console | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: https, appProtocol: https}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "nokv.metadata" $console | nindent 2 }}
spec:
  replicas: 1 # It keeps the sessions of its visitors in memory.
  selector:
    matchLabels: {{- include "nokv.selector" $console | nindent 6 }}
  template:
    metadata:
      labels: {{- include "nokv.labels" $console | nindent 8 }}
        {{- include "nokv.identityLabel" $ | nindent 8 }}
    spec:
      {{- include "nokv.pod" . | nindent 6 }}
      # Only the operator's visits use the bucket's keys. Tokens get presigned URLs.
      serviceAccountName: {{ include "nokv.name" . }}-bucket
      securityContext: {fsGroup: 65532}
      nodeSelector: {kubernetes.io/os: linux}
      containers:
        - name: console
          {{- include "nokv.image" . | nindent 10 }}
          command: [nokv, console]
          args:
            - --listen=0.0.0.0:7130
            - {{ print "--name=" .Values.console.host | quote }}
            - --tls-cert=/etc/nokv/console/tls.crt
            - --tls-key=/etc/nokv/console/tls.key
            {{- if .Values.console.readOnly }}
            - --read-only
            {{- end }}
          env: {{- include "nokv.clientEnv" . | nindent 12 }}
          {{- with .Values.bucket.secret }}
            - {name: NOKV_BUCKET_KEYS, value: /etc/nokv/bucket}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: https, containerPort: 7130}
          readinessProbe:
            tcpSocket: {port: https}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.console.resources }}
          {{- include "nokv.unprivileged" . | nindent 10 }}
          volumeMounts:
            - {name: tls, mountPath: /etc/nokv/tls}
            - {name: console, mountPath: /etc/nokv/console}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.bucket.secret }}
            - {name: bucket, mountPath: /etc/nokv/bucket}
            {{- end }}
      volumes:
        - {name: tls, secret: {secretName: {{ include "nokv.clientSecret" . }}, defaultMode: 288}} # 0440
        - {name: console, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}
        - {name: tmp, emptyDir: {}}
        {{- with .Values.bucket.secret }}
        - {name: bucket, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
{{- end }}
