{{/*
The settings that the chart decides. None depends on `replicas`, so growth restarts no pod.
`join` lists three pods even if there is only one, so that a pod with an empty volume finds the others.
*/}}
{{- define "strandline.fixedSettings" -}}
{{- $name := include "strandline.name" . }}
{{- $domain := include "strandline.domain" . }}
dir: /data/node
join: {{ $name }}-0.{{ $domain }}:6379,{{ $name }}-1.{{ $domain }}:6379,{{ $name }}-2.{{ $domain }}:6379
cluster-announce-ip: $(POD_NAME).{{ $domain }}
forward-port: 6380
http: 0.0.0.0:9121
{{- if include "strandline.clientTls" . }}
port: 0
tls-port: 6379
tls-cert-file: /run/secrets/tls/tls.crt
tls-key-file: /run/secrets/tls/tls.key
tls-ca-cert-file: /run/secrets/tls/ca.crt
{{- else }}
port: 6379
{{- end }}
{{- if .Values.tls.secret }}
cluster-tls-cert: /run/secrets/tls/tls.crt
cluster-tls-key: /run/secrets/tls/tls.key
cluster-tls-ca: /run/secrets/tls/ca.crt
{{- end }}
{{- if .Values.backup.to }}
backup-to: {{ quote .Values.backup.to }}
backup-every: {{ quote .Values.backup.every }}
backup-keep: {{ .Values.backup.keep }}
{{- end }}
{{- if .Values.backup.encrypted }}
backup-key-file: /run/secrets/strandline/backup-key
{{- end }}
{{- end }}

{{/* The settings that `settings` can override. */}}
{{- define "strandline.defaultSettings" -}}
cluster-name: {{ include "strandline.name" . }}.{{ .Release.Namespace }}
cluster-secret-file: /run/secrets/strandline/cluster-secret
zone: $(POD_ZONE)
{{- if include "strandline.clientTls" . }}
tls-auth-clients: "no"
{{- end }}
{{- end }}

{{- define "strandline.arguments" -}}
{{- $fixed := include "strandline.fixedSettings" . | fromYaml }}
{{- $all := include "strandline.defaultSettings" . | fromYaml }}
{{- range $name, $value := .Values.settings }}
  {{- if or (hasKey $fixed $name) (has $name (list "listen" "requirepass" "backup-to")) }}
    {{- fail (printf "the chart decides the setting %s; see values.yaml" $name) }}
  {{- end }}
  {{- $_ := set $all $name $value }}
{{- end -}}
- serve
{{- range $settings := list $fixed $all }}
{{- range $name, $value := $settings }}
- {{ printf "--%s=%s" $name (include "strandline.value" $value) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* Refuses mistakes that values.schema.json cannot explain. */}}
{{- define "strandline.validate" -}}
{{- if eq (int .Values.replicas) 2 }}
  {{- fail "two nodes stop when either fails; set replicas to 1 or to at least 3" }}
{{- end }}
{{- if gt (len (include "strandline.name" .)) 48 }}
  {{- fail "the name of the release is too long for the names of its pods" }}
{{- end }}
{{- range compact (list .Values.backup.to .Values.restore.from) }}
  {{- if not (or (hasPrefix "s3://" .) (and $.Values.backup.claim (regexMatch "^/backups(/|$)" .))) }}
    {{- fail (printf "%s must be s3://BUCKET/PREFIX, or in /backups together with backup.claim" .) }}
  {{- end }}
{{- end }}
{{- if and .Values.backup.claim (not (or .Values.backup.to .Values.restore.from)) }}
  {{- fail "backup.claim needs backup.to, such as /backups" }}
{{- end }}
{{- if and .Values.restore.from .Release.IsUpgrade }}
  {{- fail "restore.from is only for helm install; to start the restored nodes, add --set restore.from=" }}
{{- end }}
{{- if and (has (get .Values.settings "cluster-tls-stage") (list "accept" "dial")) (not .Values.tls.secret) }}
  {{- fail "cluster-tls-stage needs tls.secret; when you remove that, set the stage to complete" }}
{{- end }}
{{- if and .Values.metrics.podMonitor (not .Values.metrics.secret) }}
  {{- fail "metrics.podMonitor needs metrics.secret" }}
{{- end }}
{{- end }}
