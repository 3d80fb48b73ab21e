# docs/operating/helm.md explains these values.

# The number of members. Change it with `helm upgrade`, and not with `kubectl scale`.
replicas: 3

image:
  repository: localhost/jangada
  # The chart's appVersion if it is empty.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

storage:
  size: 10Gi
  # The default class if it is empty. Every write waits for a sync, so choose SSDs.
  className: ""
  # false keeps the data on the node, for as long as the pod lives. That needs backup.continuous
  # and restore.from; read 'Without network volumes' in the guide first.
  persistent: true

# A member sizes its caches by its memory limit, or by the node's memory if it has none.
resources:
  requests: {cpu: 250m, memory: 512Mi}

tls:
  # generated:   Helm creates the certificates once, and keeps them at upgrades.
  # certManager: cert-manager issues and renews them.
  # existing:    you create the Secrets NAME-server, NAME-peer and NAME-client.
  # none:        plain text. Members prove themselves by a generated secret.
  mode: generated
  # Whether clients must show a certificate.
  clientCertificates: true
  # Further DNS names under which clients reach the members.
  extraHosts: []
  # For how long generated certificates are valid.
  generatedDays: 1825
  # With certManager: the issuer for servers and clients, such as {kind: ClusterIssuer, name: ca}.
  # If it is empty, the chart creates one. Peers always have an issuer of their own.
  issuerRef: {}

auth:
  # Members enable authentication before they serve their first client.
  enabled: false
  # A Secret with the password of root under the key `password`. Generated if it is empty.
  existingSecret: ""

# How much history stays. The mode is periodic (a duration) or revision (a number). 0 keeps all.
compaction:
  mode: periodic
  retention: 1h

backup:
  # Such as s3://BUCKET/PATH/, or /backups with `volumeClaim`. No backups if it is empty.
  url: ""
  interval: 1h
  # Uploads the changes between full backups too, every five seconds.
  continuous: false
  # How many of the newest backups stay, and for how many days the last one of each day does.
  keep: 24
  keepDaily: 7
  # These three also apply to a restore.
  # A Secret with variables such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT.
  credentialsSecret: ""
  # A Secret with a file of age-keygen under the key `key.txt`, which encrypts the backups.
  keySecret: ""
  # A ReadWriteMany claim, which all members mount at /backups.
  volumeClaim: ""

# Set this in the upgrade to a new release, so that `helm rollback` can take you back. Unset it once
# you trust that release. Its new formats then come into use, and the old one no longer starts.
holdClusterVersion: false

restore:
  # The backup from which the cluster starts if all members are empty. Of a URL that ends in /, it
  # takes the newest, so the value of backup.url lets the cluster survive the loss of all volumes.
  from: ""
  # A revision or a time in that directory, such as 2027-01-31T10:41:00Z. Remove it afterwards.
  to: ""

standby:
  # Makes the cluster a standby for `jangada migrate`. restore.from names the source's snapshot.
  enabled: false
  # The source's client URLs. If there are any, a Deployment keeps the standby up to date.
  source: []
  # A Secret with ca.crt, tls.crt and tls.key for the source.
  sourceSecret: ""

spread:
  # DoNotSchedule, ScheduleAnyway, or none. With DoNotSchedule, pods need nodes with that label,
  # and no two members share a node.
  nodes: DoNotSchedule
  zones: ScheduleAnyway

disruptionBudget:
  enabled: true

networkPolicy:
  enabled: true
  # Who may reach the client port, as the `from` of a NetworkPolicy. This is the own namespace.
  clients:
    - podSelector: {}

# Consul's API on the service's port 8500, and its DNS on 8600, for `networkPolicy.clients`.
consul:
  enabled: false
  # The networks that the members may probe for clients without an agent, such as [10.244.0.0/16].
  checkNetworks: []

monitoring:
  # The first two need the Prometheus operator, and the third Grafana's sidecar for dashboards.
  serviceMonitor: false
  rules: false
  dashboard: false
  # Labels by which Prometheus selects the first two.
  labels: {}

# Further flags of the server, without their dashes, such as {quota-backend-bytes: 8GiB}.
flags: {}

serviceAccount:
  # Such as the role by which the pods reach a bucket.
  annotations: {}

podAnnotations: {}
podLabels: {}
# Replaces single fields of the default, which runs as the user 65532. null removes one.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
extraEnv: []
# For the members, such as a ConfigMap with the authority that AWS_CA_BUNDLE names.
extraVolumes: []
extraVolumeMounts: []
