image: kvd
credentialsSecret: kvd-credentials
memory: 1Gi
shm: { uids: [1000] }
stores: { datasets: "file:///datasets" }
extraArgs: [--shards=4]
extraVolumes: [{ name: datasets, hostPath: { path: /datasets } }]
extraVolumeMounts: [{ name: datasets, mountPath: /datasets, readOnly: true }]
