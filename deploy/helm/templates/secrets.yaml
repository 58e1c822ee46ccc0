{{- /* A Job creates the Secrets, because a template would create other ones at each rendering.
It also replaces nodes that an earlier, wrong value keeps from becoming ready. */ -}}
{{- define "nokv.secretsJob" -}}
template:
  metadata:
    labels: {{- include "nokv.labels" (list . "secrets") | nindent 6 }}
  spec:
    {{- include "nokv.pod" . | nindent 4 }}
    serviceAccountName: {{ include "nokv.name" . }}-secrets
    restartPolicy: OnFailure
    nodeSelector: {{ toJson .Values.nodes.nodeSelector }}
    tolerations: {{ toJson .Values.nodes.tolerations }}
    containers:
      {{- range list "secrets" "unblock" }}
      - name: {{ . }}
        {{- include "nokv.image" $ | nindent 8 }}
        command: [nokv, csi, {{ . }}, {{ include "nokv.name" $ }}]
        {{- if and (eq . "secrets") ($.Values.gateway).replicas }}
        args: [--gateway]
        {{- end }}
        terminationMessagePolicy: FallbackToLogsOnError
        resources:
          requests: {cpu: 10m, memory: 64Mi}
        {{- include "nokv.unprivileged" $ | nindent 8 }}
        volumeMounts:
          - {name: tmp, mountPath: /tmp}
      {{- end }}
    volumes:
      - {name: tmp, emptyDir: {medium: Memory}}
{{- end }}
{{- if not .Values.external.addresses }}
{{- $name := include "nokv.name" . }}
{{- $secrets := list . "secrets" }}
{{- $job := include "nokv.secretsJob" . }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "nokv.metadata" $secrets | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "nokv.metadata" $secrets | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create] # Kubernetes cannot limit this verb to names.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-cluster, {{ $name }}-gateway]
    verbs: [get]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-authority, {{ $name }}-node, {{ $name }}-client]
    verbs: [get, update]
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $name }}]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [{{ $name }}-0, {{ $name }}-1, {{ $name }}-2]
    verbs: [get, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "nokv.metadata" $secrets | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-secrets}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-secrets, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so each upgrade gets another one.
  name: {{ $name }}-secrets-{{ print $job .Release.Revision .Values.nodes.restore | sha256sum | trunc 8 }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "nokv.labels" $secrets | nindent 4 }}
spec: {{- $job | nindent 2 }}
---
# Renews the certificates.
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "nokv.metadata" $secrets | nindent 2 }}
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec: {{- $job | nindent 6 }}
{{- end }}
