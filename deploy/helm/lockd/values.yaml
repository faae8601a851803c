# docs/operate/kubernetes.md explains the installation. All objects are named after the release.

image:
  repository: lockd
  # The chart's appVersion if empty.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Set the users to null where the platform assigns them, as OpenShift does.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 7400
  fsGroup: 7400
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

# For all pods. `nodes`, `gateway` and `backup` take both keys too, and their values have precedence.
podAnnotations: {}
priorityClassName: ""

nodes:
  # One pod for each entry: the number of the node that runs in pod 1, 2 and so on.
  ids: [1, 2, 3]
  # Kubernetes refuses to change these two after the installation.
  storage: 4Gi
  storageClassName: ""
  # No two nodes share a value of this label. Empty allows that, for a cluster of one machine.
  topologyKey: kubernetes.io/hostname
  resources: { requests: { cpu: 500m, memory: 256Mi } }
  # `bytes_per_cell` and `bytes_per_identity`, which replace those in node.toml. Choose them together
  # with the resources: docs/operate/kubernetes.md has sizes.
  quota: {}
  # The chart refuses to restart the nodes while one of them is not ready. Its error names the
  # release's next revision. Set that number here to force this one upgrade.
  forceRestartAtRevision: 0
  nodeSelector: {}
  tolerations: []

gateway:
  enabled: true
  replicas: 2
  # The secret with gateway.toml and the files that it names; RELEASE-gateway if empty.
  secretName: ""
  # The secret with the `url` and `password` of the database's administrator. If it is named, a Job
  # with the gateways' pod settings runs `gateway install` before each installation and upgrade.
  adminSecretName: ""
  # Confirms that every `pg_dump` of the database excludes the schemas `fence` and `fence_api`.
  # Otherwise the first Job stops if the database has an ordinary login.
  backupsPrepared: false
  # Confirms that the replicas of a MariaDB or MySQL server can take the fence. Otherwise the first
  # Job stops if the server has any.
  replicasPrepared: false
  # The ports of `listen` and `metrics` in gateway.toml.
  port: 6543
  metricsPort: 9464
  # How long a gateway that is being replaced keeps serving its open connections. Cover your longest
  # job. A pool never closes its connections, so it keeps each old pod for the whole time.
  drainSeconds: 15
  # Covers the budget for large messages. Each connection needs about 100 KiB more.
  resources: { requests: { cpu: 500m, memory: 256Mi } }
  nodeSelector: {}
  tolerations: []

backup:
  enabled: true
  schedule: "17 3 * * *"
  # The pod whose volume is read.
  pod: 1
  # How many backups are kept.
  keep: 14
  storage: 4Gi
  storageClassName: ""
  resources: { requests: { cpu: 100m, memory: 256Mi } }

# Lets cert-manager issue the certificates of nodes and gateways.
certManager:
  enabled: false
  issuerRef: { name: lockd, kind: Issuer, group: cert-manager.io }
  duration: 2160h
  # Earlier than the warnings, which start 30 days before the expiry.
  renewBefore: 840h

# For the Prometheus operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 15s
