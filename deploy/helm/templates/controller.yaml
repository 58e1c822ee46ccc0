{{- $name := include "nokv.name" . }}
{{- $controller := list . "controller" }}
{{- $role := printf "%s:%s-controller" .Release.Namespace $name }}
{{- $snapshots := include "nokv.snapshots" . }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "nokv.metadata" $controller | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ quote $role }}
  labels: {{- include "nokv.labels" $controller | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update] # A finalizer protects the source of a clone.
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create, patch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses]
    verbs: [get, list, watch]
  {{- if $snapshots }}
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [get, list, watch, update]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [update, patch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ quote $role }}
  labels: {{- include "nokv.labels" $controller | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-controller, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "nokv.metadata" $controller | nindent 2 }}
spec:
  replicas: 1 # Pods that have their volumes do not need it.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "nokv.selector" $controller | nindent 6 }}
  template:
    metadata:
      labels: {{- include "nokv.labels" $controller | nindent 8 }}
    spec:
      {{- include "nokv.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-controller
      securityContext: {fsGroup: 65532}
      nodeSelector: {{ toJson .Values.driver.nodeSelector }}
      containers:
        - name: controller
          {{- include "nokv.image" . | nindent 10 }}
          command: [nokv, csi, controller]
          args:
            - --endpoint=unix:///csi/csi.sock
            - --name={{ .Values.driver.name }}
            - {{ print "--root=" .Values.driver.root | quote }}
          env: {{- include "nokv.clientEnv" . | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 10m, memory: 96Mi}
          {{- include "nokv.unprivileged" . | nindent 10 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: tls, mountPath: /etc/nokv/tls}
            - {name: tmp, mountPath: /tmp}
        {{- $sidecars := dict "provisioner" (list "--extra-create-metadata") }}
        {{- $_ := set $sidecars "resizer" (list "--handle-volume-inuse-error=false") }}
        {{- if $snapshots }}{{ $_ := set $sidecars "snapshotter" list }}{{ end }}
        {{- range $sidecar, $args := $sidecars }}
        - name: {{ $sidecar }}
          image: {{ get $.Values.driver.images $sidecar | quote }}
          imagePullPolicy: {{ $.Values.imagePullPolicy }}
          args: {{ concat (list "--csi-address=/csi/csi.sock" "--timeout=60s") $args | toJson }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          {{- include "nokv.unprivileged" $ | nindent 10 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: tls, secret: {secretName: {{ include "nokv.clientSecret" . }}, defaultMode: 288}} # 0440
        - {name: tmp, emptyDir: {}}
