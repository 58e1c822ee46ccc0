{{- /* Rules that concern several values. The others are in values.schema.json. */ -}}
{{- $name := include "nokv.name" . -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,39}$" $name) -}}
{{- fail (printf "%s cannot begin the name of a Service: name the release with a letter first, no dots, and at most 35 characters" $name) -}}
{{- end -}}
{{- with .Values -}}
{{- if .external.addresses -}}
{{- if .bucket.url -}}
{{- fail "external.addresses and bucket.url exclude each other: a cluster that runs elsewhere knows its bucket" -}}
{{- else if not .external.tlsSecret -}}
{{- fail "external.tlsSecret is missing: name a Secret with ca.crt, tls.crt and tls.key of a client" -}}
{{- end -}}
{{- else if .external.tlsSecret -}}
{{- fail "external.tlsSecret needs external.addresses: add --set 'external.addresses={host:7101}'" -}}
{{- else if not .bucket.url -}}
{{- fail "bucket.url is missing: add --set bucket.url=s3://BUCKET/PREFIX, or external.addresses for a cluster that runs elsewhere" -}}
{{- end -}}
{{- if and (hasPrefix "az://" .bucket.url) (not .bucket.endpoint) -}}
{{- fail "bucket.endpoint is missing: add --set bucket.endpoint=https://ACCOUNT.blob.core.windows.net" -}}
{{- end -}}
{{- if kindIs "invalid" .bucket.secret -}}
{{- fail "bucket.secret is missing: name a Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set it to \"\" if the pods have a role" -}}
{{- end -}}
{{- if and .nodes.storageClass (eq .nodes.storageClass .storageClass.name) -}}
{{- fail (printf "nodes.storageClass is %s, which needs the nodes itself: name a class of disks" .nodes.storageClass) -}}
{{- end -}}
{{- end -}}
