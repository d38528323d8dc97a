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
cache:
  nodeSelector: { pool: gpu }
csi: { driverName: other.kvd.io }
networkPolicy:
  clients: [{ ipBlock: { cidr: 10.0.0.0/8 } }]
rdma: { resource: rdma/hca }
hostNetwork: true
podAnnotations: { example.com/team: vision }
extraEnv: [{ name: AWS_REGION, value: us-east-1 }]
