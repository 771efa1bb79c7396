# A three-node cluster for Kubernetes. It needs a Secret named strandline with the keys
# password and cluster-secret. See docs/guides/deploying.md.
apiVersion: v1
kind: Service
metadata:
  name: strandline
spec:
  # The forward port of every node looks like the same standalone master.
  selector:
    app: strandline
  ports:
    - name: redis
      port: 6379
      targetPort: forward
---
apiVersion: v1
kind: Service
metadata:
  name: strandline-peers
spec:
  clusterIP: None
  # A pod is ready only when there is a leader, and the pods need each other's names to elect one.
  publishNotReadyAddresses: true
  selector:
    app: strandline
  ports:
    - name: peer
      port: 16379
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: strandline
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: strandline
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: strandline
spec:
  serviceName: strandline-peers
  # A new pod joins by itself. Before you lower this number, see docs/guides/deploying.md.
  replicas: 3
  # Founding the cluster needs all listed nodes, so they must not wait for each other.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: strandline
  template:
    metadata:
      labels:
        app: strandline
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        # A namespace with the Pod Security level "restricted" refuses pods without it.
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: strandline
      containers:
        - name: strandline
          image: strandline # Replace this with the image in your registry.
          args:
            - serve
            - --dir=/data/node
            - --join=strandline-0.strandline-peers:6379,strandline-1.strandline-peers:6379,strandline-2.strandline-peers:6379
            - --cluster-announce-ip=$(POD_NAME).strandline-peers
            # Copies of this manifest in other namespaces have the same host names.
            - --cluster-name=strandline.$(POD_NAMESPACE)
            - --cluster-secret-file=/run/secrets/cluster-secret
            - --election-ms=1000
            - --forward-port=6380
            - --http=0.0.0.0:9121
            - --log-format=json
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: STRANDLINE_REQUIREPASS
              valueFrom:
                secretKeyRef:
                  name: strandline
                  key: password
          ports:
            - name: redis
              containerPort: 6379
            - name: forward
              containerPort: 6380
            - name: peer
              containerPort: 16379
            - name: http
              containerPort: 9121
          # HTTP is served only after recovery, which must not be interrupted. This allows an hour.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1800
          # It fails only if the process is stuck, and not on overload or a lost majority.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
            limits:
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /data
            - name: secrets
              mountPath: /run/secrets
              readOnly: true
      volumes:
        - name: secrets
          secret:
            secretName: strandline
            defaultMode: 0440
            items:
              - key: cluster-secret
                path: cluster-secret
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
