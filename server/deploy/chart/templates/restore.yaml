{{- if .Values.restore.from }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ include "strandline.name" . }}-0
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "strandline.labels" . | nindent 4 }}
  # The first pod takes this claim over when it is no longer a part of the release.
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false
spec: {{- include "strandline.claim" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "strandline.name" . }}-restore
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "strandline.labels" . | nindent 4 }}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      {{- include "strandline.pod" . | nindent 6 }}
        - name: data
          persistentVolumeClaim: {claimName: data-{{ include "strandline.name" . }}-0}
      containers:
        - name: restore
          {{- include "strandline.container" . | nindent 10 }}
            - {name: data, mountPath: /data}
          resources: {{ toJson .Values.resources }}
          args:
            - restore
            - {{ quote .Values.restore.from }}
            - /data/node
            {{- with .Values.restore.at }}
            - --at={{ include "strandline.value" . }}
            {{- end }}
            {{- if .Values.backup.encrypted }}
            - --backup-key-file=/run/secrets/strandline/backup-key
            {{- end }}
{{- end }}
