# Required: an image built from deploy/Dockerfile, such as registry.example.com/kvd:v1.
image: ""
imagePullSecrets: []

# The number of nodes: 1, or at least 3. Decommission nodes before lowering this.
replicas: 3
# Memory request and limit of each node, in Mi, Gi or Ti. kvd sizes itself to fit.
memory: 8Gi
# CPU request. There is no limit, because throttling delays Raft heartbeats.
cpu: 2
# The volume of each node, for replicated data and the disk cache. Prefer local NVMe.
storage:
  size: 100Gi
  className: ""

# A secret with the files from `kvctl cert node`: ca.crt, tls.crt, tls.key and root.token.
credentialsSecret: ""
# Run without TLS and tokens instead. Anyone who can reach a pod then has full access.
insecure: false

# Stores by name, such as `datasets: s3://my-bucket`. Mount a file:// store with extraVolumes.
stores: {}
# A secret with environment variables for the stores, such as AWS_ACCESS_KEY_ID.
storeSecret: ""
# An existing service account, for access to stores through workload identity.
serviceAccountName: ""

rdma:
  # The device plugin's resource, such as rdma/hca. If set, a node fails to start without RDMA.
  resource: ""
  count: 1
# RoCE needs either this or a secondary network, which you can select with podAnnotations.
hostNetwork: false

shm:
  # Users whose pods may read over shared memory from a node on the same host. This adds a hostPath
  # volume and an init container that runs as root to set its owner.
  uids: []
  # A host directory under /run, which training pods mount at the same path.
  # Default: /run/kvd/NAMESPACE/NAME.
  hostPath: ""

# A PodMonitor for the Prometheus Operator. The labels must match its podMonitorSelector.
podMonitor:
  enabled: false
  labels: {}

# "required" puts each node on its own host. "preferred" suits a test cluster with fewer hosts.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
clusterDomain: cluster.local

# Run the pods without kvd, to work on their volumes. See docs/guides/recovery.md.
maintenance: false

# More flags for `kvd start`, such as --shards=256.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
