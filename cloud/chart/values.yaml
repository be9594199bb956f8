# docs/how-to/kubernetes.md has the steps. Secrets are named here, never held: create them first.
#
# To release a packaged task, the machines of control planes and aggregators need Linux 6.12 with
# Landlock. On 5.13 to 6.11, set settings.allow_older_landlock.

# The targets of the Dockerfile, in a registry of yours.
images:
  hetertrain: ""
  broker: ""
  keyHolder: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

authority:
  # The four files that `hetertrain authority create` writes.
  secret: hetertrain-authority

database:
  # postgresql://USER@HOST/NAME, without the password.
  url: ""
  # Has the key `password`.
  secret: hetertrain-database

store:
  # s3://BUCKET/PREFIX
  url: ""
  # Of a server other than Amazon's.
  endpoint: ""
  region: us-east-1
  # Has the keys `access-key` and `secret-key`. Empty: the AWS SDK's credential chain, such as a
  # workload identity on serviceAccountName.
  secret: hetertrain-store
  # Has the key `ca.crt`, for an endpoint with a private CA.
  caSecret: ""

# Further settings of `hetertrain cloud`, such as {require_second_approval: true}.
settings: {}

control:
  replicas: 2
  # The names and addresses by which vehicles and operators reach the API; the first is shown to them.
  hosts: []
  # A kubernetes.io/tls Secret to serve instead of the fleet CA's certificate, for the hosts that it names.
  tlsSecret: ""
  # Has the key `client-secret`, for single sign-on. The other sso_ settings belong in `settings`.
  ssoSecret: ""
  service:
    type: ClusterIP
    port: 8443
    annotations: {}
    # With a fixed address, the other pods use that instead of the Service's DNS name.
    clusterIP: ""
    # A page of the console and its WebSocket must reach the same replica. AWS needs None.
    sessionAffinity: ClientIP
    # Of a LoadBalancer. Local keeps the caller's address, by which logins and enrolments are rate-limited.
    externalTrafficPolicy: Local
  # How long a replica that is to stop goes on serving, so that load balancers can drop it first.
  drainSeconds: 3
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 2Gi}

aggregators:
  replicas: 2
  # The journals of their jobs. Use a class whose volumes outlive a machine.
  storage: {size: 20Gi, className: ""}
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 4Gi}

broker:
  # As vehicles reach it. Empty: the Service's name, which works only inside the cluster.
  host: ""
  service:
    type: ClusterIP
    port: 8883
    annotations: {}
    clusterIP: ""
    # Of a LoadBalancer. With Local, vehicles wait for its health checks whenever the broker moves.
    externalTrafficPolicy: Cluster
  # It moves this long after its machine has fallen silent.
  failoverSeconds: 20
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 2Gi}
  # Of `hetertrain broker renew` beside it.
  renewalResources:
    requests: {cpu: 20m, memory: 128Mi}
    limits: {memory: 512Mi}

cells:
  # Shards need an enrolment token, so add them once there is an admin.
  replicas: 0
  # Has the key `claim`.
  claimSecret: hetertrain-cell-claim
  # Each shard has a Service. Vehicles reach it as `host`, in which {node} is the pod's name, or else
  # at its entry in `addresses`, or else by the Service's name, which works only inside the cluster.
  host: ""
  # The Services' fixed IP addresses, by ordinal.
  addresses: []
  service:
    type: ClusterIP
    port: 8883
    # {node} is replaced here too.
    annotations: {}
    externalTrafficPolicy: Cluster
  # How long a shard may drain when it is stopped.
  drainSeconds: 90
  # Further settings of `hetertrain shard`.
  settings: {}
  # Updates that a shard has acknowledged and not yet forwarded.
  storage: {size: 10Gi, className: ""}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 2Gi}

# The cloud's own key holder, for private jobs.
keyHolder:
  enabled: false
  # Has the key `token`.
  secret: hetertrain-key-holder
  service:
    clusterIP: ""
  # Further settings of `hetertrain key-holder`, such as {max_epsilon: 8}.
  settings: {}
  # Never restore either volume from a snapshot.
  storage: {size: 1Gi, className: ""}
  witnessStorage: {size: 1Gi, className: ""}
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 1Gi}

# Key holders that run elsewhere: {NAME: {url, secret, fingerprint, independent}}.
otherKeyHolders: {}

monitoring:
  # These two need the Prometheus Operator.
  serviceMonitor: false
  rules: false
  # A ConfigMap with the label grafana_dashboard, which Grafana's sidecar loads.
  dashboard: false
  # Has the key `token`: an API token with the scope metrics:read.
  secret: hetertrain-metrics
  labels: {}

# These apply to every pod. Each of control, aggregators, broker, cells and keyHolder can also have
# a nodeSelector, tolerations and an affinity of its own.
# preferred: replicas avoid each other's machines. required: they never share one.
antiAffinity: preferred
nodeSelector: {}
tolerations: []
priorityClassName: ""
serviceAccountName: ""
podAnnotations: {}
podLabels: {}
extraVolumes: []
# For the containers that run `hetertrain`.
extraVolumeMounts: []
extraEnv: []
