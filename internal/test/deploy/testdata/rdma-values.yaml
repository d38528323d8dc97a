image: kvd
imagePullSecrets: [{ name: registry }]
credentialsSecret: credentials
cpu: 500m
storage: { size: 2Ti, className: local-nvme }
stores: { datasets: "s3://bucket/prefix?region=us-east-1" }
storeSecret: aws
serviceAccountName: default
rdma: { resource: rdma/hca }
hostNetwork: true
shm: { uids: [1000680000], hostPath: /run/kvd }
nodeSelector: { pool: gpu }
tolerations: [{ key: nvidia.com/gpu, operator: Exists }]
podAnnotations: { example.com/team: vision }
extraEnv: [{ name: AWS_REGION, value: us-east-1 }]
