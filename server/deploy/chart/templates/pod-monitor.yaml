{{- if .Values.metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "strandline.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "strandline.labels" . | nindent 4 }}
    {{- with .Values.metrics.podMonitorLabels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "strandline.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      basicAuth:
        username: {name: {{ quote .Values.metrics.secret }}, key: username}
        password: {name: {{ quote .Values.metrics.secret }}, key: password}
      {{- with include "strandline.clientTls" . }}
      scheme: https
      tlsConfig:
        serverName: node.strandline
        ca:
          secret: {name: {{ quote . }}, key: ca.crt}
      {{- end }}
      # The alert rules expect one job for each cluster, whose name starts with "strandline".
      relabelings:
        - {action: replace, targetLabel: job, replacement: strandline/{{ .Release.Namespace }}/{{ .Release.Name }}}
{{- end }}
