{{ include "strandline.validate" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "strandline.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "strandline.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "strandline.name" . }}-peers
  replicas: {{ if .Values.restore.from }}0{{ else }}{{ .Values.replicas }}{{ end }}
  # Founding the cluster needs all listed nodes, so they must not wait for each other.
  # An update still restarts one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "strandline.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "strandline.labels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "strandline.pod" . | nindent 6 }}
      {{- if .Values.topologyKey }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ .Values.topologyKey }}
              labelSelector:
                matchLabels: {{- include "strandline.labels" . | nindent 18 }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.requireZones | default false | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- include "strandline.labels" . | nindent 14 }}
      containers:
        - name: strandline
          {{- include "strandline.container" . | nindent 10 }}
            - {name: data, mountPath: /data}
          args: {{- include "strandline.arguments" . | nindent 12 }}
          resources: {{ toJson .Values.resources }}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: forward, containerPort: 6380}
            - {name: peer, containerPort: 16379}
            - {name: http, containerPort: 9121}
          # The Service must stop sending new connections before the node stops accepting them.
          lifecycle:
            preStop:
              exec: {command: [sleep, "3"]}
          {{- $scheme := empty (include "strandline.clientTls" .) | ternary "HTTP" "HTTPS" }}
          # HTTP is served only after recovery, which must not be interrupted. This allows an hour.
          startupProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1800
          # It fails only if the process is stuck, and not on overload or a lost majority.
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec: {{- include "strandline.claim" . | nindent 8 }}
