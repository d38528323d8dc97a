# Critical alerts mean that requests are failing or data is at risk. The job label identifies a cluster.
groups:
  - name: kvd
    rules:
      - alert: KvdShardsWithoutLeader
        expr: |
          max by (job) (kvd_shards)
            > sum by (job) (max by (job, shard) (kvd_shard_is_leader))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Some keys of {{ $labels.job }} are unavailable, or their leaders are not scraped."
          description: Restart the nodes that are down. kvctl cluster health lists the shards.

      - alert: KvdClusterDown
        expr: max by (job) (up{job=~".*kvd.*"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} can be scraped."
          description: Check the nodes' logs and the network.

      - alert: KvdReadOnly
        expr: kvd_read_only == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes because its disk is full."
          description: Free disk space, enlarge the volume or lower --min-free-disk.

      - alert: KvdCacheDriveOutOfUse
        expr: kvd_cache_disk_faulty_drives > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has taken a cache drive out of use."
          description: Run kvctl cluster health for the drive and the cause.

      - alert: KvdReplicasDamaged
        expr: kvd_replicas_damaged > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has damaged or diverged replicas."
          description: kvctl cluster health shows the cause and the remedy.

      - alert: KvdOriginFailing
        expr: sum by (job, namespace) (rate(kvd_origin_errors_total[2m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.namespace }} cannot read from its origin."
          description: Check the origin's availability and the nodes' credentials.

      - alert: KvdUploadsBlocked
        expr: max by (job, namespace, reason) (kvd_writeback_blocked{reason!="unavailable"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.namespace }} cannot write to its origin: {{ $labels.reason }}."
          description: kvctl cluster health shows the key and the remedy. Writes fail at the dirty limit.

      - alert: KvdPossibleLoss
        expr: max by (job, namespace) (kvd_writeback_possible_loss) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.namespace }} may have lost writes that its origin lacks."
          description: Run kvctl cluster health, which names the loss and how to acknowledge it.

      - alert: KvdWritesLackCopies
        expr: max by (job, namespace) (kvd_writeback_pieces_lacking_copies) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes to {{ $labels.namespace }} have too few copies."
          description: The origin does not have them yet. Stop no node, and see kvctl cluster health.

      - alert: KvdWritersWaiting
        expr: max by (job, namespace) (kvd_writeback_writers_waiting) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Writers of {{ $labels.namespace }} are waiting for room."
          description: kvctl cluster health shows why. Writes that time out fail.

      - alert: KvdUploadsBehind
        expr: |
          max by (job, namespace) (kvd_writeback_oldest_age_seconds) > 900
            or max by (job, namespace) (kvd_writeback_dirty_bytes / kvd_writeback_dirty_limit_bytes) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The origin of {{ $labels.namespace }} is falling behind its writes."
          description: Only the cluster has them. kvctl flush shows what is left, and any error.

      - alert: KvdNodeDown
        expr: up{job=~".*kvd.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down."
          description: Restart it, or remove it with kvctl decommission.

      - alert: KvdCorruptionDetected
        expr: |
          increase(kvd_corruptions_total[1h]) > 0
            or increase(kvd_cache_disk_corruptions_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} read damaged data from its disk."
          description: The data was not served. Check the disk and replace it if this repeats.

      - alert: KvdDiskFilling
        expr: |
          # The disk tier is left out because it limits its own size.
          deriv((kvd_log_bytes + kvd_state_bytes + kvd_value_log_bytes)[1h:1m]) * 4 * 3600
            > kvd_disk_available_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within four hours."
          description: Delete keys, set storage quotas or add nodes.

      - alert: KvdSlowDisk
        expr: histogram_quantile(0.99, rate(kvd_log_sync_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Log syncs on {{ $labels.instance }} take more than 500 ms."
          description: Move the data directory to a faster or less busy disk.

      - alert: KvdFrequentElections
        expr: increase(kvd_leader_changes_total[10m]) > 5 * sum without (state) (kvd_raft_groups)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Shards on {{ $labels.instance }} keep changing leaders."
          description: Look for packet loss, CPU throttling and slow disks.

      - alert: KvdMemoryPressure
        expr: rate(kvd_memory_pressure_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sheds requests because its heap is full."
          description: Raise --memory, or use fewer clients.

      - alert: KvdClientsFellBack
        expr: max by (job, namespace) (sum without (transport, fallback) (kvd_clients{fallback!~"none|relayed"})) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Clients of {{ $labels.namespace }} fell back to a slower transport."
          description: The status page lists the clients and their reasons.

      - alert: KvdQueuePairLimit
        expr: sum without (transport) (rate(kvd_transport_refusals_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses RDMA connections to stay within its limit."
          description: Raise --rdma-max-queue-pairs above the number of clients.

      - alert: KvdFileLimit
        expr: |
          # A node rejects new connections at 75% of its file limit, so warn earlier.
          process_open_fds / process_max_fds > 0.6 and kvd_shards
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is close to its limit of open files."
          description: Raise the limit (ulimit -n).

      - alert: KvdCertificateExpiring
        expr: kvd_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 30 days."
          description: Replace the certificate file. No restart is needed.
