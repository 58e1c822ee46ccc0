{{- define "nokv.settings" -}}
data_dir = "/var/lib/nokv/data"
http.listen = "127.0.0.1:7301"
http.public = true
tls.ca = "/etc/nokv/tls/ca.crt"
tls.cert = "/etc/nokv/tls/tls.crt"
tls.key = "/etc/nokv/tls/tls.key"
{{- range $section, $settings := .Values.nodes.settings }}
{{- range $key, $value := $settings }}
{{ $section }}.{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}
{{- if not .Values.external.addresses }}
{{- $name := include "nokv.name" . }}
{{- $node := list . "node" }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "nokv.metadata" $node | nindent 2 }}
data:
  node.toml: | {{- include "nokv.settings" . | nindent 4 }}
{{- range until 3 }}
---
# A cluster IP outlasts its pod, so nobody waits for a cached name after a restart.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "nokv.labels" $node | nindent 4 }}
spec:
  publishNotReadyAddresses: true # No node is ready before all have met.
  selector:
    {{- include "nokv.selector" $node | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}
  ports:
    - {name: rpc, port: 7101}
    - {name: peer, port: 7201}
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "nokv.metadata" $node | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "nokv.selector" $node | nindent 4 }}
  ports:
    - {name: metrics, port: 7301}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "nokv.metadata" $node | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "nokv.selector" $node | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "nokv.labels" $node | nindent 4 }}
spec:
  replicas: 3
  serviceName: {{ $name }}-node
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "nokv.selector" $node | nindent 6 }}
  template:
    metadata:
      labels: {{- include "nokv.labels" $node | nindent 8 }}
        {{- include "nokv.identityLabel" $ | nindent 8 }}
      annotations:
        checksum/settings: {{ include "nokv.settings" . | sha256sum | quote }}
        {{- with .Values.bucket.secret }} {{- /* so an upgrade also applies its other variables */}}
        {{- $secret := lookup "v1" "Secret" $.Release.Namespace . }}
        checksum/bucket: {{ dig "metadata" "resourceVersion" "" $secret | quote }}
        {{- end }}
    spec:
      {{- include "nokv.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-bucket
      securityContext: {fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch}
      nodeSelector: {{ toJson .Values.nodes.nodeSelector }}
      tolerations: {{ toJson .Values.nodes.tolerations }}
      {{- if .Values.nodes.spread }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "nokv.selector" $node | nindent 18 }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {{- include "nokv.selector" $node | nindent 20 }}
      {{- end }}
      containers:
        - name: node
          {{- include "nokv.image" . | nindent 10 }}
          workingDir: /var/lib/nokv # Commands find node.toml there.
          command:
            - nokv
            - start
            - {{ print "--store=" .Values.bucket.url | quote }}
            {{- with .Values.bucket.endpoint }}
            - {{ print "--endpoint=" . | quote }}
            {{- end }}
            {{- with .Values.bucket.region }}
            - {{ print "--region=" . | quote }}
            {{- end }}
            {{- with .Values.bucket.kmsKey }}
            - {{ print "--kms-key=" . | quote }}
            {{- end }}
            {{- with .Values.nodes.restore }}
            - {{ print "--restore=" . | quote }}
            {{- end }}
            {{- if .Values.nodes.acceptDamage }}
            - --accept-damage
            {{- end }}
            {{- with .Values.nodes.until }}
            - {{ print "--until=" . | quote }}
            {{- end }}
            {{- if .Values.nodes.noKmsKey }}
            - --no-kms-key
            {{- end }}
            {{- range until 3 }}
            {{- $host := include "nokv.host" (list $ .) }}
            - --member={{ add1 . }}={{ $host }}:7201,{{ $host }}:7101
            {{- end }}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP # IPv4 or IPv6
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: NOKV_NODE_PEER_LISTEN, value: "[$(POD_IP)]:7201"}
            - {name: NOKV_NODE_RPC_LISTEN, value: "[$(POD_IP)]:7101"}
            - name: NOKV_NODE_PEER_ADVERTISE
              value: $(POD).{{ .Release.Namespace }}.svc:7201
            - name: NOKV_NODE_RPC_ADVERTISE
              value: $(POD).{{ .Release.Namespace }}.svc:7101
            - name: NOKV_CLUSTER_ID
              valueFrom: {secretKeyRef: {name: {{ $name }}-cluster, key: id}}
            - name: NOKV_CLUSTER_TOKEN
              valueFrom: {secretKeyRef: {name: {{ $name }}-cluster, key: token}}
            {{- include "nokv.clientEnv" . | nindent 12 }}
          {{- with .Values.bucket.secret }}
            - {name: NOKV_BUCKET_KEYS, value: /etc/nokv/bucket}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: rpc, containerPort: 7101}
            - {name: peer, containerPort: 7201}
            - {name: metrics, containerPort: 7301}
          startupProbe: # A node applies its log before it answers.
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.nodes.resources }}
          {{- include "nokv.unprivileged" . | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/nokv}
            - {name: config, mountPath: /var/lib/nokv/node.toml, subPath: node.toml}
            - {name: tls, mountPath: /etc/nokv/tls}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.bucket.secret }}
            - {name: bucket, mountPath: /etc/nokv/bucket}
            {{- end }}
      volumes:
        - {name: config, configMap: {name: {{ $name }}-node}}
        - {name: tls, secret: {secretName: {{ $name }}-node, defaultMode: 288}} # 0440
        - {name: tmp, emptyDir: {}}
        {{- with .Values.bucket.secret }}
        - {name: bucket, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.nodes.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.nodes.storage }}}
{{- end }}
