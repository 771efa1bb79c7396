apiVersion: v1
kind: Service
metadata:
  name: {{ include "strandline.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "strandline.labels" . | nindent 4 }}
spec:
  selector: {{- include "strandline.labels" . | nindent 4 }}
  ports:
    # The forward port of every node looks like the same standalone master.
    - {name: redis, port: 6379, targetPort: forward}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "strandline.name" . }}-peers
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "strandline.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A pod is ready only when there is a leader, and the pods need each other's names to elect one.
  publishNotReadyAddresses: true
  selector: {{- include "strandline.labels" . | nindent 4 }}
  ports:
    - {name: redis, port: 6379}
    - {name: peer, port: 16379}
    - {name: http, port: 9121}
