{{/* The beginning of the names of all objects. */}}
{{- define "nokv.name" -}}
{{- contains "nokv" .Release.Name | ternary .Release.Name (print .Release.Name "-nokv") -}}
{{- end -}}

{{/* Takes the root and the name of a component. */}}
{{- define "nokv.selector" -}}
app.kubernetes.io/name: nokv
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{- define "nokv.labels" -}}
{{ include "nokv.selector" . }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end -}}

{{/* The metadata of an object that is named after its component. */}}
{{- define "nokv.metadata" -}}
name: {{ include "nokv.name" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "nokv.labels" . | nindent 2 }}
{{- end -}}

{{/* Takes the root and a node's index. */}}
{{- define "nokv.host" -}}
{{ include "nokv.name" (first .) }}-{{ last . }}.{{ (first .).Release.Namespace }}.svc
{{- end -}}

{{- define "nokv.addresses" -}}
{{- if .Values.external.addresses -}}
{{ join "," .Values.external.addresses }}
{{- else -}}
{{ range until 3 }}{{ if . }},{{ end }}{{ include "nokv.host" (list $ .) }}:7101{{ end }}
{{- end -}}
{{- end -}}

{{- define "nokv.clientSecret" -}}
{{ .Values.external.tlsSecret | default (print (include "nokv.name" .) "-client") | quote }}
{{- end -}}

{{/* Not empty if snapshots are offered. */}}
{{- define "nokv.snapshots" -}}
{{- $chosen := toString .Values.snapshots -}}
{{- if or (eq $chosen "true") (and (eq $chosen "auto") (.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1")) -}}
true
{{- end -}}
{{- end -}}

{{/* What all pods have in common. */}}
{{- define "nokv.pod" -}}
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end -}}

{{- define "nokv.image" -}}
image: {{ .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
{{- end -}}

{{- define "nokv.unprivileged" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
{{- end -}}

{{/* The variables of a client. Its container mounts a certificate at /etc/nokv/tls. */}}
{{- define "nokv.clientEnv" -}}
- {name: HOME, value: /tmp}
- {name: NOKV_CLUSTER, value: {{ include "nokv.addresses" . | quote }}}
- {name: NOKV_TLS_CA, value: /etc/nokv/tls/ca.crt}
- {name: NOKV_TLS_CERT, value: /etc/nokv/tls/tls.crt}
- {name: NOKV_TLS_KEY, value: /etc/nokv/tls/tls.key}
{{- end -}}

{{- /* Azure gives a workload identity only to pods with this label. */}}
{{- define "nokv.identityLabel" -}}
{{- if hasKey .Values.bucket.serviceAccountAnnotations "azure.workload.identity/client-id" -}}
azure.workload.identity/use: "true"
{{- end -}}
{{- end -}}
