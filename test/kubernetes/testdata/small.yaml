# Added to the guide's values, so that six nodes fit on one small machine.
servers: { memory: 512Mi, cpu: 100m }
cache: { memory: 512Mi, cpu: 100m }
flushTimeoutSeconds: 40
extraArgs: [--shards=8]
