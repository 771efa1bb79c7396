{{- /*
Founds a cluster of one. The pod must not do that itself: after growth, it would found a second
cluster if it lost its volume. This is no hook, because `helm install --wait` runs hooks only when the
pod is ready. A Job cannot be changed, so its name depends on its pod.
*/}}
{{- if and (eq (int .Values.replicas) 1) (not .Values.restore.from) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "strandline.name" . }}-init-{{ include "strandline.initPod" . | sha256sum | trunc 8 }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "strandline.labels" . | nindent 4 }}
spec:
  template:
    spec: {{- include "strandline.initPod" . | nindent 6 }}
{{- end }}

{{- define "strandline.initPod" -}}
restartPolicy: OnFailure
{{ include "strandline.pod" . }}
containers:
  - name: init
    {{- include "strandline.container" . | nindent 4 }}
    resources:
      requests: {cpu: 10m, memory: 64Mi}
      limits: {memory: 64Mi}
    command:
      - sh
      - -c
      - |
        trap 'exit 1' TERM
        node="--node={{ include "strandline.name" . }}-0.{{ include "strandline.domain" . }}:6379{{ include "strandline.access" . }}"
        until strandline cluster status $node || strandline cluster init $node; do sleep 1; done
{{- end }}
