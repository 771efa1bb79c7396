{{/* The name of the StatefulSet and the Service, and the prefix of all other names. */}}
{{- define "strandline.name" -}}
{{ .Release.Name }}{{ if not (contains "strandline" .Release.Name) }}-strandline{{ end }}
{{- end }}

{{/* The domain of the pods. It resolves in every namespace. */}}
{{- define "strandline.domain" -}}
{{ include "strandline.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "strandline.secret" -}}
{{ .Values.secret | default .Release.Name | quote }}
{{- end }}

{{/* The pods of Jobs must not have these labels, or the Services would select them. */}}
{{- define "strandline.labels" -}}
app.kubernetes.io/name: strandline
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* YAML turns `yes` into a boolean, and a template prints a large number with an exponent. */}}
{{- define "strandline.value" -}}
{{ if kindIs "bool" . }}{{ ternary "yes" "no" . }}{{ else if kindIs "string" . }}{{ . }}{{ else }}{{ int64 . }}{{ end }}
{{- end }}

{{/* The name of the Secret if clients must use TLS, and otherwise nothing. */}}
{{- define "strandline.clientTls" -}}
{{- if not .Values.tls.peersOnly }}{{ .Values.tls.secret | default "" }}{{ end }}
{{- end }}

{{/* The flags with which a subcommand in a pod connects to a node. */}}
{{- define "strandline.access" -}}
{{- if include "strandline.clientTls" . }} --tls --cacert=/run/secrets/tls/ca.crt
{{- if hasKey .Values.settings "tls-auth-clients" }} --cert=/run/secrets/tls/tls.crt --key=/run/secrets/tls/tls.key{{ end }}
{{- end }}
{{- end }}

{{- define "strandline.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.storage.className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ quote .Values.storage.size }}
{{- end }}

{{/* The fields of all pods. They meet the Pod Security level "restricted". A caller can append volumes. */}}
{{- define "strandline.pod" -}}
enableServiceLinks: false
automountServiceAccountToken: false
{{- range $field, $value := pick .Values "imagePullSecrets" "nodeSelector" "serviceAccountName" "tolerations" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
volumes:
  - name: secret
    secret: {secretName: {{ include "strandline.secret" . }}, defaultMode: 0440}
  {{- with .Values.tls.secret }}
  - name: tls
    secret: {secretName: {{ quote . }}, defaultMode: 0440}
  {{- end }}
  {{- with .Values.backup.claim }}
  - name: backups
    persistentVolumeClaim: {claimName: {{ quote . }}}
  {{- end }}
{{- end }}

{{/* The fields of all containers. A caller can append mounts. */}}
{{- define "strandline.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- with .Values.environmentSecret }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
env:
  - name: POD_NAME
    valueFrom:
      fieldRef: {fieldPath: metadata.name}
  # Kubernetes 1.35 and later copy this label from the machine. Without it, the zone is empty.
  - name: POD_ZONE
    valueFrom:
      fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
  - name: STRANDLINE_REQUIREPASS
    valueFrom:
      secretKeyRef: {name: {{ include "strandline.secret" . }}, key: password}
  {{- with .Values.metrics.secret }}
  - name: METRICS_USERNAME
    valueFrom:
      secretKeyRef: {name: {{ quote . }}, key: username}
  - name: METRICS_PASSWORD
    valueFrom:
      secretKeyRef: {name: {{ quote . }}, key: password}
  - name: STRANDLINE_USER
    value: $(METRICS_USERNAME) on >$(METRICS_PASSWORD) +info
  {{- end }}
volumeMounts:
  - {name: secret, mountPath: /run/secrets/strandline, readOnly: true}
  {{- if .Values.tls.secret }}
  - {name: tls, mountPath: /run/secrets/tls, readOnly: true}
  {{- end }}
  {{- if .Values.backup.claim }}
  - {name: backups, mountPath: /backups}
  {{- end }}
{{- end }}
