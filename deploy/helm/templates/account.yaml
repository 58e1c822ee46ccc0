# The identity of the pods that use the bucket. It has no rights in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "nokv.metadata" (list . "bucket") | nindent 2 }}
  annotations: {{ toJson .Values.bucket.serviceAccountAnnotations }}
automountServiceAccountToken: false
