# The values of Tidemark's chart; see docs/containers.md. Set `image`, and either `existingSecret` or
# `secret`.

# The image that you built from Containerfile and pushed to your registry. Give each release its own tag,
# because a machine does not pull a tag again.
image: ""
# The names of Secrets with the login for that registry.
imagePullSecrets: []

# The number of nodes: 1 for a standalone server, or up to 30. It takes 3 to tolerate the failure of any one.
replicas: 3
# The pods that you have decommissioned, such as [tidemark-3]. An upgrade or installation fails if `replicas`
# leaves out a pod, or the volume of one, that is not listed here.
decommissioned: []

# The cores of each node. Its pod requests as many CPUs.
cores: 2
# The memory request and limit of each node, in Mi or Gi. The server takes half of it as its budget.
memory: 4Gi

# The volume of each node. Kubernetes does not let an upgrade change these values.
storage:
  size: 100Gi
  # If empty, the cluster's default storage class is used.
  className: ""

# The name of a Secret with the keys shared-secret and admin-password.
existingSecret: ""
# Without `existingSecret`, the chart creates a Secret from these values. It never changes or deletes it.
secret:
  # Authenticates the nodes to each other. Create one with `openssl rand -hex 32`.
  sharedSecret: ""
  # The first password of the user `admin`.
  adminPassword: ""

# More variables for the nodes, such as INFLUXDB_DB: metrics, or TIDEMARK_COORDINATOR_QUERY_TIMEOUT: 60s.
# Quote numbers and booleans. The values are visible in the StatefulSet, so take a password from a
# Secret: INFLUXDB_USER_PASSWORD: {secretKeyRef: {name: logins, key: telegraf}}.
env: {}

# Which machines may run the pods, including those for backups. Both have the format of a pod's spec.
nodeSelector: {}
tolerations: []

# Scheduled backups. They need `schedule`, and either `claim` or `s3`.
backup: {}
  # In cron format and UTC.
  # schedule: "0 3 * * *"
  #
  # An existing PersistentVolumeClaim. The repository is at /backups/tidemark in the pods that mount it.
  # claim: tidemark-backups
  #
  # A repository in S3, and a Secret whose keys are the AWS_* variables.
  # s3: {url: "s3://BUCKET/PREFIX", existingSecret: tidemark-s3}
  #
  # The -keep flags of `tidemarkd backup prune`, which also include `last`. These are the defaults, and they
  # apply only if you set none.
  # keep: {within: 7d, daily: 7, weekly: 4, monthly: 6}
  #
  # The resources of the pods for backups and restores. These are the defaults.
  # resources: {requests: {cpu: 100m, memory: 256Mi}}
  #
  # Suspends the backups, and starts an idle pod with access to the repository, in which you can run tools.
  # A release that is installed with it does not create the database and users that `env` names.
  # restorePod: true
