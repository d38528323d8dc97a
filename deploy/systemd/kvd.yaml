# Every flag of `kvd start --help` is a setting here. Without changes, this file runs a single node
# that admits only root and the user kvd on this host. They need KVD_ENDPOINTS=127.0.0.1:7400.
data-dir: /var/lib/kvd
shm-dir: /run/kvd

# To form a cluster, set these before the first start. Only advertise differs between nodes.
# If the hosts have two networks, use their names on the faster one.
#listen: ":7400"
#advertise: kvd1
#join: [kvd1, kvd2, kvd3]
#bootstrap-expect: 3
# Set this on every host that is not in join.
#role: cache

# A directory from `kvctl cert node`, owned by the user kvd. It enables TLS and tokens.
# Other users and other hosts are admitted only with this, or with "insecure: true", which admits everyone.
#credentials: /etc/kvd/credentials

# RDMA is not encrypted, so a node with credentials uses it only if you set this.
#transports: [shm, verbs, tcp]

# A directory on each drive, owned by the user kvd. A save gets half of the rate of those in write-dir.
#disk-cache-dir: [/mnt/nvme0/kvd/cache, /mnt/nvme1/kvd/cache]
#write-dir: [/mnt/nvme0/kvd/writes, /mnt/nvme1/kvd/writes]

#memory: 64GiB
#store: ["s3://my-bucket", "s3://my-kvd-state"]
#state: s3://my-kvd-state/main

# Users on this host that may read over shared memory.
#shm-uids: [1000]
