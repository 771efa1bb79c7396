# See docs/server/deploying.md. The chart creates no Secret, so no password is stored with a release.

image:
  repository: strandline
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The number of nodes: 1, or at least 3. New pods join by themselves, and the others keep running.
# Run `strandline cluster remove` before you lower it.
replicas: 3

# The Secret with the keys `password` and `cluster-secret`. The default is the name of the release.
# All of its keys are files in /run/secrets/strandline.
secret: ""

# A Secret whose keys become environment variables, such as AWS_SECRET_ACCESS_KEY.
environmentSecret: ""

# Other settings of the server, such as `maxclients: 20000`.
settings:
  election-ms: 1000
  log-format: json

tls:
  # A Secret with the keys `tls.crt`, `tls.key` and `ca.crt`. With it, all ports require TLS.
  secret: ""
  # Uses it only between the nodes. A running release turns that on with the setting `cluster-tls-stage`.
  peersOnly: false

backup:
  # Either s3://BUCKET/PREFIX, or a directory in /backups together with `claim`.
  to: ""
  # An existing ReadWriteMany claim, which all pods mount at /backups.
  claim: ""
  # Any moment of the last `every` * `keep` can be restored, so raise `keep` when you shorten `every`.
  every: 1d
  keep: 7
  # Encrypts the backups with the key `backup-key` of `secret`.
  encrypted: false

restore:
  # Installs a Job that restores these backups to the first volume, and starts no node.
  from: ""
  # A time, a log index or the name of a backup. The default is the latest state.
  at: ""

metrics:
  # A Secret with the keys `username` and `password`. It defines a user with only `+info`.
  secret: ""
  # Creates a PodMonitor for the Prometheus Operator, which logs in as that user.
  podMonitor: false
  podMonitorLabels: {}

# Kubernetes does not allow these to change after the installation.
storage:
  size: 20Gi
  className: ""

# The server derives its memory budget from the limit.
resources:
  requests:
    cpu: 1
    memory: 1Gi
  limits:
    memory: 1Gi

# No two nodes run on machines with the same value of this label. "" allows that, for a trial.
topologyKey: kubernetes.io/hostname
# The pods are spread evenly over the zones if possible. With `true`, a pod waits until it is possible,
# and never runs on a machine without the label topology.kubernetes.io/zone.
requireZones: false
nodeSelector: {}
tolerations: []
podAnnotations: {}
serviceAccountName: ""
