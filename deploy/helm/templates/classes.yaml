{{- $labels := include "nokv.labels" (list . "driver") }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ quote .Values.driver.name }}
  labels: {{- $labels | nindent 4 }}
spec:
  attachRequired: false
  podInfoOnMount: false
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
{{- with .Values.storageClass }}
{{- if .name }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote .name }}
  labels: {{- $labels | nindent 4 }}
provisioner: {{ quote $.Values.driver.name }}
reclaimPolicy: {{ .reclaimPolicy }}
allowVolumeExpansion: true
{{- with .parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ $key }}: {{ toJson $value | trimAll "\"" | quote }}
  {{- end }}
{{- end }}
{{- if include "nokv.snapshots" $ }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ quote .name }}
  labels: {{- $labels | nindent 4 }}
  annotations: # The default is one for each driver.
    snapshot.storage.kubernetes.io/is-default-class: "true"
driver: {{ quote $.Values.driver.name }}
deletionPolicy: {{ .reclaimPolicy }}
{{- end }}
{{- end }}
{{- end }}
