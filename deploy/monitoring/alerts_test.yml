# Run with: promtool test rules alerts_test.yml
# Each test checks that an alert ignores a healthy period or a brief fault, and then that it fires.
rule_files:
  - alerts.yml

tests:
  - interval: 1m
    input_series:
      - {series: 'kvd_shards{job="kvd", instance="a"}', values: 2+0x30}
      - {series: 'kvd_shard_is_leader{job="kvd", instance="a", shard="1"}', values: 1+0x30}
      - {series: 'kvd_shard_is_leader{job="kvd", instance="b", shard="1"}', values: 0+0x9 1+0x20}
      - {series: 'kvd_shard_is_leader{job="kvd", instance="b", shard="2"}', values: 1 1 0 1+0x6 0+0x20}
    alert_rule_test:
      - {alertname: KvdShardsWithoutLeader, eval_time: 2m}
      - alertname: KvdShardsWithoutLeader
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvd}
            exp_annotations:
              summary: Some keys of kvd are unavailable, or their leaders are not scraped.
              description: Restart the nodes that are down. kvctl cluster health lists the shards.

  - interval: 1m
    input_series:
      - {series: 'up{job="kvd", instance="a"}', values: 0+0x30}
      - {series: 'up{job="kvd", instance="b"}', values: 1+0x9 0+0x20}
    alert_rule_test:
      - {alertname: KvdClusterDown, eval_time: 9m}
      - alertname: KvdClusterDown
        eval_time: 13m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvd}
            exp_annotations:
              summary: No node of kvd can be scraped.
              description: Check the nodes' logs and the network.

  - interval: 1m
    input_series:
      - {series: 'kvd_read_only{job="kvd", instance="a"}', values: 0+0x9 1+0x20}
    alert_rule_test:
      - {alertname: KvdReadOnly, eval_time: 9m}
      - alertname: KvdReadOnly
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvd, instance: a}
            exp_annotations:
              summary: a rejects writes because its disk is full.
              description: Free disk space, enlarge the volume or lower --min-free-disk.

  - interval: 1m
    input_series:
      - {series: 'kvd_cache_disk_faulty_drives{job="kvd", instance="a"}', values: 0+0x9 1+0x20}
    alert_rule_test:
      - {alertname: KvdCacheDriveOutOfUse, eval_time: 12m}
      - alertname: KvdCacheDriveOutOfUse
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, instance: a}
            exp_annotations:
              summary: a has taken a cache drive out of use.
              description: Run kvctl cluster health for the drive and the cause.

  - interval: 1m
    input_series:
      - {series: 'kvd_replicas_damaged{job="kvd", instance="a"}', values: 0+0x9 2+0x20}
    alert_rule_test:
      - {alertname: KvdReplicasDamaged, eval_time: 9m}
      - alertname: KvdReplicasDamaged
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvd, instance: a}
            exp_annotations:
              summary: a has damaged or diverged replicas.
              description: kvctl cluster health shows the cause and the remedy.

  - interval: 1m
    input_series:
      - {series: 'kvd_origin_errors_total{job="kvd", instance="a", namespace="s3://b/train/"}', values: 0 1+0x8 2+5x20}
    alert_rule_test:
      - {alertname: KvdOriginFailing, eval_time: 6m}
      - alertname: KvdOriginFailing
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvd, namespace: "s3://b/train/"}
            exp_annotations:
              summary: s3://b/train/ cannot read from its origin.
              description: Check the origin's availability and the nodes' credentials.

  - interval: 1m
    input_series:
      - {series: 'up{job="kvd", instance="a"}', values: 1 0 0 0 1+0x5 0+0x20}
      - {series: 'up{job="other", instance="b"}', values: 0+0x30}
    alert_rule_test:
      - {alertname: KvdNodeDown, eval_time: 3m}
      - alertname: KvdNodeDown
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, instance: a}
            exp_annotations:
              summary: a is down.
              description: Restart it, or remove it with kvctl decommission.

  - interval: 1m
    input_series:
      - {series: 'kvd_corruptions_total{job="kvd", instance="a"}', values: 0+0x30}
      - {series: 'kvd_cache_disk_corruptions_total{job="kvd", instance="a"}', values: 0+0x9 1+0x20}
    alert_rule_test:
      - {alertname: KvdCorruptionDetected, eval_time: 9m}
      - alertname: KvdCorruptionDetected
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, instance: a}
            exp_annotations:
              summary: a read damaged data from its disk.
              description: The data was not served. Check the disk and replace it if this repeats.

  - interval: 1m
    input_series:
      - {series: 'kvd_log_bytes{job="kvd", instance="a"}', values: 0+0x120}
      - {series: 'kvd_state_bytes{job="kvd", instance="a"}', values: 0+0x120}
      - {series: 'kvd_value_log_bytes{job="kvd", instance="a"}', values: 0+10x120}
      - {series: 'kvd_disk_available_bytes{job="kvd", instance="a"}', values: 3000-10x120}
    alert_rule_test:
      - {alertname: KvdDiskFilling, eval_time: 59m}
      - alertname: KvdDiskFilling
        eval_time: 100m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, instance: a}
            exp_annotations:
              summary: The disk of a will be full within four hours.
              description: Delete keys, set storage quotas or add nodes.

  - interval: 1m
    input_series:
      - {series: 'kvd_log_sync_seconds_bucket{job="kvd", instance="a", le="0.1"}', values: 0+100x15 1500+0x25}
      - {series: 'kvd_log_sync_seconds_bucket{job="kvd", instance="a", le="1"}', values: 0+100x40}
      - {series: 'kvd_log_sync_seconds_bucket{job="kvd", instance="a", le="+Inf"}', values: 0+100x40}
    alert_rule_test:
      - {alertname: KvdSlowDisk, eval_time: 15m}
      - alertname: KvdSlowDisk
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, instance: a}
            exp_annotations:
              summary: Log syncs on a take more than 500 ms.
              description: Move the data directory to a faster or less busy disk.

  - interval: 1m
    input_series:
      - {series: 'kvd_raft_groups{job="kvd", instance="a", state="active"}', values: 10+0x50}
      - {series: 'kvd_leader_changes_total{job="kvd", instance="a"}', values: 0 20+0x14 40+20x35}
    alert_rule_test:
      - {alertname: KvdFrequentElections, eval_time: 11m}
      - alertname: KvdFrequentElections
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, instance: a}
            exp_annotations:
              summary: Shards on a keep changing leaders.
              description: Look for packet loss, CPU throttling and slow disks.

  - interval: 1m
    input_series:
      - {series: 'kvd_memory_pressure_total{job="kvd", instance="a"}', values: 0 1+0x14 2+1x20}
    alert_rule_test:
      - {alertname: KvdMemoryPressure, eval_time: 11m}
      - alertname: KvdMemoryPressure
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, instance: a}
            exp_annotations:
              summary: a sheds requests because its heap is full.
              description: Raise --memory, or use fewer clients.

  - interval: 1m
    input_series:
      - {series: 'kvd_clients{job="kvd", instance="a", namespace="s3://b/train/", fallback="none"}', values: 8+0x40}
      - {series: 'kvd_clients{job="kvd", instance="a", namespace="s3://b/train/", fallback="relayed"}', values: 1+0x40}
      - {series: 'kvd_clients{job="kvd", instance="a", namespace="s3://b/train/", fallback="timeout"}', values: _x15 1+0x20}
    alert_rule_test:
      - {alertname: KvdClientsFellBack, eval_time: 14m}
      - alertname: KvdClientsFellBack
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, namespace: "s3://b/train/"}
            exp_annotations:
              summary: Clients of s3://b/train/ fell back to a slower transport.
              description: The status page lists the clients and their reasons.

  - interval: 1m
    input_series:
      - {series: 'kvd_transport_refusals_total{job="kvd", instance="a", transport="verbs"}', values: 0 1+0x14 2+9x20}
    alert_rule_test:
      - {alertname: KvdQueuePairLimit, eval_time: 11m}
      - alertname: KvdQueuePairLimit
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, instance: a}
            exp_annotations:
              summary: a refuses RDMA connections to stay within its limit.
              description: Raise --rdma-max-queue-pairs above the number of clients.

  - interval: 1m
    input_series:
      - {series: 'kvd_shards{job="kvd", instance="a"}', values: 2+0x30}
      - {series: 'process_max_fds{job="kvd", instance="a"}', values: 100+0x30}
      - {series: 'process_open_fds{job="kvd", instance="a"}', values: 50+0x9 70+0x20}
    alert_rule_test:
      - {alertname: KvdFileLimit, eval_time: 9m}
      - alertname: KvdFileLimit
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, instance: a}
            exp_annotations:
              summary: a is close to its limit of open files.
              description: Raise the limit (ulimit -n).

  - interval: 1m
    input_series:
      - {series: 'kvd_certificate_expiry_timestamp_seconds{job="kvd", instance="a"}', values: 2592600+0x30}
    alert_rule_test:
      - {alertname: KvdCertificateExpiring, eval_time: 9m}
      - alertname: KvdCertificateExpiring
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, instance: a}
            exp_annotations:
              summary: The certificate of a expires within 30 days.
              description: Replace the certificate file. No restart is needed.

  - interval: 1m
    input_series:
      - {series: 'kvd_writeback_blocked{job="kvd", instance="a", namespace="s3://b/runs/", reason="unavailable"}', values: 1+0x9 stale}
      - {series: 'kvd_writeback_blocked{job="kvd", instance="a", namespace="s3://b/runs/", reason="conflict"}', values: _x10 1+0x10}
    alert_rule_test:
      - {alertname: KvdUploadsBlocked, eval_time: 9m}
      - alertname: KvdUploadsBlocked
        eval_time: 13m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvd, namespace: "s3://b/runs/", reason: conflict}
            exp_annotations:
              summary: "s3://b/runs/ cannot write to its origin: conflict."
              description: kvctl cluster health shows the key and the remedy. Writes fail at the dirty limit.

  - interval: 1m
    input_series:
      - {series: 'kvd_writeback_possible_loss{job="kvd", instance="a", namespace="s3://b/runs/"}', values: 1+0x4 stale}
      - {series: 'kvd_writeback_writers_waiting{job="kvd", instance="a", namespace="s3://b/runs/"}', values: 1+0x4 stale}
      - {series: 'kvd_writeback_pieces_lacking_copies{job="kvd", instance="a", namespace="s3://b/runs/"}', values: 3+0x7 0}
    alert_rule_test:
      - {alertname: KvdWritesLackCopies, eval_time: 4m}
      - alertname: KvdWritesLackCopies
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, namespace: "s3://b/runs/"}
            exp_annotations:
              summary: Writes to s3://b/runs/ have too few copies.
              description: The origin does not have them yet. Stop no node, and see kvctl cluster health.
      - {alertname: KvdWritersWaiting, eval_time: 1m}
      - {alertname: KvdPossibleLoss, eval_time: 6m}
      - alertname: KvdPossibleLoss
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvd, namespace: "s3://b/runs/"}
            exp_annotations:
              summary: s3://b/runs/ may have lost writes that its origin lacks.
              description: Run kvctl cluster health, which names the loss and how to acknowledge it.
      - alertname: KvdWritersWaiting
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, namespace: "s3://b/runs/"}
            exp_annotations:
              summary: Writers of s3://b/runs/ are waiting for room.
              description: kvctl cluster health shows why. Writes that time out fail.

  - interval: 1m
    input_series:
      - {series: 'kvd_writeback_oldest_age_seconds{job="kvd", instance="a", namespace="s3://b/old/"}', values: 0+60x30}
      - {series: 'kvd_writeback_dirty_bytes{job="kvd", instance="a", namespace="s3://b/large/"}', values: 0+5x30}
      - {series: 'kvd_writeback_dirty_limit_bytes{job="kvd", instance="a", namespace="s3://b/large/"}', values: 100+0x30}
    alert_rule_test:
      - {alertname: KvdUploadsBehind, eval_time: 20m}
      - alertname: KvdUploadsBehind
        eval_time: 23m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvd, namespace: "s3://b/old/"}
            exp_annotations:
              summary: The origin of s3://b/old/ is falling behind its writes.
              description: Only the cluster has them. kvctl flush shows what is left, and any error.
          - exp_labels: {severity: warning, job: kvd, namespace: "s3://b/large/"}
            exp_annotations:
              summary: The origin of s3://b/large/ is falling behind its writes.
              description: Only the cluster has them. kvctl flush shows what is left, and any error.
