# Three nodes on one host, without authentication. See docs/operating/deployment.md.
name: kvd

x-node: &node
  build: { context: .., dockerfile: deploy/Dockerfile }
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  mem_limit: 2g
  stop_grace_period: 30s
  environment:
    KVD_JOIN: kvd1,kvd2,kvd3
    KVD_BOOTSTRAP_EXPECT: "3"
    KVD_ENDPOINTS: 127.0.0.1:7400 # for kvctl
    # Containers that run as one of these users and mount shm:/run/kvd read over shared memory.
    KVD_SHM_UIDS: 7400,1000
    # This admits every container on this network and every user of this host. To admit only those with a
    # token, set KVD_CREDENTIALS instead.
    KVD_INSECURE: "true"
    # Whoever is admitted can use this bucket with the nodes' credentials.
    # KVD_STORE: s3://my-bucket
  healthcheck:
    test: [CMD, kvctl, cluster, health]
    interval: 10s
    start_period: 1m
  # For RDMA, the containers also need a network that can reach the device.
  # devices: [/dev/infiniband]
  # ulimits: { memlock: -1 }

services:
  kvd1:
    <<: *node
    command: [start, --advertise=kvd1]
    volumes: ["data1:/var/lib/kvd", "shm:/run/kvd"]
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:7403:7403"]
  kvd2:
    <<: *node
    command: [start, --advertise=kvd2]
    volumes: ["data2:/var/lib/kvd", "shm:/run/kvd"]
  kvd3:
    <<: *node
    command: [start, --advertise=kvd3]
    volumes: ["data3:/var/lib/kvd", "shm:/run/kvd"]

volumes:
  data1:
  data2:
  data3:
  shm:
