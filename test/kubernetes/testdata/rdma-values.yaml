image: kvd
imagePullSecrets: [{ name: registry }]
credentialsSecret: credentials
stores: ["s3://bucket/prefix?region=us-east-1"]
storeSecret: aws
serviceAccountName: default
grants: {}
servers:
  replicas: 5
  cpu: 500m
  storage: { size: 2Ti, className: local-nvme }
  rdma: { resource: rdma/hca }
  podAnnotations: { example.com/team: vision }
cache:
  nodeSelector: { pool: gpu }
  rdma: { resource: example.com/vf, count: 2 }
  hugePages: 32Gi
csi:
  driverName: other.kvd.io
  rdma: { resource: example.com/vf }
  hugePages: 64Mi
networkPolicy:
  clients: [{ ipBlock: { cidr: 10.0.0.0/8 } }]
rdma: { ipcLock: true, require: true }
hostNetwork: true
extraEnv: [{ name: AWS_REGION, value: us-east-1 }]
