apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "strandline.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "strandline.labels" . | nindent 4 }}
spec:
  # Even in a large cluster, a group can have only three copies.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "strandline.labels" . | nindent 6 }}
