{{- if (.Values.gateway).replicas }}
{{- $gateway := list . "gateway" }}
{{- $name := print (include "nokv.name" .) "-gateway" }}
{{- $tls := required "gateway.tlsSecret is missing: name a Secret with tls.crt and tls.key for the S3 endpoint" .Values.gateway.tlsSecret }}
{{- if and .Values.external.addresses (not .Values.gateway.keySecret) }}
{{- fail "gateway.keySecret is missing: for a cluster that runs elsewhere, name a Secret with gateway.key" }}
{{- end }}
apiVersion: v1
kind: Service
metadata: {{- include "nokv.metadata" $gateway | nindent 2 }}
spec:
  type: {{ .Values.gateway.serviceType }}
  selector: {{- include "nokv.selector" $gateway | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: https, appProtocol: https}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "nokv.metadata" $gateway | nindent 2 }}
spec:
  replicas: {{ .Values.gateway.replicas }}
  selector:
    matchLabels: {{- include "nokv.selector" $gateway | nindent 6 }}
  template:
    metadata:
      labels: {{- include "nokv.labels" $gateway | nindent 8 }}
    spec:
      {{- include "nokv.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      securityContext: {fsGroup: 65532}
      nodeSelector: {kubernetes.io/os: linux}
      terminationGracePeriodSeconds: 40
      containers:
        - name: gateway
          {{- include "nokv.image" . | nindent 10 }}
          command: [nokv, gateway, serve]
          args:
            - --listen=[$(POD_IP)]:7120
            - --metrics=[$(POD_IP)]:7121
            - --key-file=/etc/nokv/key/gateway.key
            - --tls-cert=/etc/nokv/tls/tls.crt
            - --tls-key=/etc/nokv/tls/tls.key
            {{- range .Values.gateway.options }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: HOME, value: /tmp}
            - {name: NOKV_CLUSTER, value: {{ include "nokv.addresses" . | quote }}}
            - {name: NOKV_TLS_CA, value: /etc/nokv/authority/ca.crt}
          ports:
            - {name: https, containerPort: 7120}
            - {name: metrics, containerPort: 7121}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.gateway.resources }}
          {{- include "nokv.unprivileged" . | nindent 10 }}
          volumeMounts:
            {{- range list "authority" "key" "tls" }}
            - {name: {{ . }}, mountPath: /etc/nokv/{{ . }}}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
      volumes:
        # Without the client's certificate, so that a gateway has only the rights of its tokens.
        - {name: authority, secret: {secretName: {{ include "nokv.clientSecret" . }}, items: [{key: ca.crt, path: ca.crt}]}}
        - {name: key, secret: {secretName: {{ .Values.gateway.keySecret | default $name | quote }}, defaultMode: 288}} # 0440
        - {name: tls, secret: {secretName: {{ quote $tls }}, defaultMode: 288}}
        - {name: tmp, emptyDir: {}}
{{- end }}
