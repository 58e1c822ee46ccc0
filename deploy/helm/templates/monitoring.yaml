{{- $name := include "nokv.name" . }}
{{- $labels := merge (include "nokv.labels" (list . "monitoring") | fromYaml) .Values.monitoring.labels }}
{{- if .Values.monitoring.prometheus }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: nokv
      app.kubernetes.io/instance: {{ quote .Release.Name }}
  podMetricsEndpoints:
    - port: metrics
      relabelings: # The address of a pod changes, and its name remains.
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec:
  {{- $job := printf "job=\"%s/%s\"" .Release.Namespace $name }}
  {{- $alerts := .Files.Get "monitoring/alerts.yaml" | replace "job=~\".*nokv.*\"" $job | fromYaml }}
  {{- range (first $alerts.groups).rules }}
  {{- $page := trimPrefix "docs" .annotations.runbook_url }}
  {{- $_ := set .annotations "runbook_url" (print (trimSuffix "/" $.Values.monitoring.manual) $page) }}
  {{- end }}
  {{- toYaml $alerts | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.grafana }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-board
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ merge (dict "grafana_dashboard" "1") $labels | toJson }}
data:
  nokv.json: | {{- .Files.Get "monitoring/board.json" | nindent 4 }}
{{- end }}
