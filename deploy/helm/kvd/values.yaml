# docs/operating/kubernetes.md explains the usual settings.

# An image built from deploy/Dockerfile, such as registry.example.com/kvd:v1. A released chart defaults to the
# image of its release. A clone of the repository has no default.
image: ""
imagePullSecrets: []

# The URLs that the cluster may reach, such as s3://my-bucket. Mount a file:// one with extraVolumes.
stores: []
# A secret with environment variables for the stores, such as AWS_ACCESS_KEY_ID.
storeSecret: ""
# An existing service account for the nodes, for access to stores through workload identity.
serviceAccountName: ""
# A URL in which to keep namespaces, grants and tags, so that they outlast the servers' volumes.
state: ""

# Optional names for URLs, such as `runs: { origin: s3://my-bucket/runs, writable: true }`. None is ever dropped.
# With `rollbackAfter: 5m`, a writable one rolls back by itself after losing a write; `0s` turns that off.
namespaces: {}
# What each service account may do, such as `team/trainer: ["s3://my-bucket/imagenet:read", "runs:read,write"]`.
# No URL here or in namespaces may lie inside another.
# If this is set, even to {}, each install and upgrade revokes all other grants of service accounts.
# grants: {}

servers:
  # 1, or at least 3. Decommission servers before lowering this.
  replicas: 3
  # Memory request and limit, in Mi, Gi or Ti. kvd sizes itself to fit.
  memory: 8Gi
  # CPU request. There is no limit, because throttling delays Raft heartbeats.
  cpu: 2
  # The volume of each server.
  storage:
    size: 100Gi
    className: ""
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # "required" puts each server on its own host. "preferred" suits a test cluster with fewer hosts.
  antiAffinity: required
  podAnnotations: {}
  # The RDMA device of each pod. Once any component has one, the others do without RDMA.
  # Values then cross that network without encryption.
  rdma:
    # A device plugin's resource, such as rdma/hca, and how many of it to request.
    resource: ""
    count: 1
    # Second networks for the pod, as a list of Multus NetworkAttachmentDefinitions such as "roce-a,roce-b".
    # RoCE needs either these or hostNetwork.
    network: ""
  # Reserved huge pages of 2 MiB to request, such as 64Gi. They then hold the values, and "memory" is only for the rest.
  hugePages: ""

# A cache node runs on each host that these settings select.
cache:
  memory: 8Gi
  cpu: 1
  # Where each host's local drives are mounted, such as /mnt/nvme0. kvd fills up to 80% of each.
  # Without any, it uses up to half of the volume that has /var/lib.
  drives: []
  nodeSelector: {}
  tolerations: [{ key: nvidia.com/gpu, operator: Exists }]
  # A host that shuts down stops pods of this class last, after its jobs have saved.
  priorityClassName: system-node-critical
  # As for the servers.
  podAnnotations: {}
  rdma: { resource: "", count: 1, network: "" }
  hugePages: ""

# The CSI driver runs on every host, as a plugin and a mounter.
csi:
  # A second release needs another name.
  driverName: csi.kvd.io
  kubeletDir: /var/lib/kubelet
  nodeSelector: {}
  priorityClassName: system-node-critical
  # The mounter runs one process for each mount on its host.
  mounterResources:
    requests: { cpu: 100m, memory: 512Mi }
  podAnnotations: {}
  # As for the servers. Only the mounter gets these, since it reads for all volumes.
  rdma: { resource: "", count: 1, network: "" }
  hugePages: ""

# How long a stopping node waits for uploads that make no progress, and for a job to begin its last save.
# Kubernetes kills the node after five times as long, plus 30 seconds.
flushTimeoutSeconds: 60

# By default the chart creates a CA, a certificate and a root token, and keeps them across upgrades.
# Tools that only render the chart, such as Argo CD, would replace them each time, and need this instead:
# a secret with the files from `kvctl cert node RELEASE.NAMESPACE.svc localhost`.
credentialsSecret: ""
certManager:
  # Get the certificate from this issuer, such as { name: kvd-ca, kind: Issuer }. It must provide ca.crt,
  # and whoever can get a certificate for RELEASE.NAMESPACE.svc from it controls the cluster.
  issuerRef: {}

# Only the release's own pods may use ports other than these. Each list has the form of a
# NetworkPolicy's "from", and allows everyone if it is empty.
networkPolicy:
  enabled: true
  # Who may read and write, with a token. Selectors do not match pods that use their host's network.
  clients: []
  # Who may fetch the metrics and the status page.
  monitoring: [{ namespaceSelector: {} }]

# For the servers and cache nodes that have an RDMA device.
rdma:
  # Give them the capability IPC_LOCK. They need it unless the container runtime has no limit on locked memory.
  # Their containers then start as root, and switch to the usual user at once.
  ipcLock: false
  # Fail to start without RDMA. Otherwise such a node is read over TCP, and the cluster's health says why.
  require: false
hostNetwork: false

# A PodMonitor for the Prometheus Operator. The labels must match its podMonitorSelector.
podMonitor:
  enabled: false
  labels: {}

clusterDomain: cluster.local

# Run the servers' pods without kvd, to work on their volumes. See docs/operating/failures.md.
maintenance: false

# More flags for `kvd start`, such as --shards=64, and more settings for the pods of all nodes.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
