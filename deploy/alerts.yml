# Prometheus alert rules for ringlog. docs/reference/alerts.md explains them.
# Scrape each cluster as a job whose name starts with "ringlog".
groups:
  - name: ringlog-brokers
    rules:
      - alert: RinglogBrokerDown
        expr: up{job=~"ringlog.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Broker {{ $labels.instance }} is down or does not respond"
          description: "Read its log and restart it. Run: ringlog cluster status"

      - alert: RinglogWorkStuck
        expr: max by (job, kind) (ringlog_problems{severity="stuck"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Work is stuck: {{ $value }} problems of the kind {{ $labels.kind }}"
          description: "Run: ringlog cluster status"

      - alert: RinglogAtRisk
        expr: max by (job, kind) (ringlog_problems{severity="at_risk"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cluster is at risk: {{ $value }} problems of the kind {{ $labels.kind }}"
          description: "Run: ringlog cluster status"

      - alert: RinglogOverloaded
        expr: ringlog_overloaded == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Broker {{ $labels.instance }} is overloaded, so requests wait for its CPU"
          description: "Raise its CPU limit, add brokers, or send less or in larger batches. Run: ringlog top"

      - alert: RinglogPartitionsLeaderless
        expr: max by (job) (ringlog_partitions_leaderless) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions have no leader and are unavailable"
          description: "Start the brokers that are down. Run: ringlog cluster status"

      - alert: RinglogPartitionsUnderReplicated
        expr: sum by (job) (ringlog_partitions_under_replicated) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions have a replica that is down or behind"
          description: "Do not stop another broker. Run: ringlog cluster status"

      - alert: RinglogZooKeeperDisconnected
        expr: ringlog_zookeeper_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Broker {{ $labels.instance }} has no usable ZooKeeper session"
          description: "Records still flow, but topics cannot be changed. Run: ringlog cluster status"

      - alert: RinglogDiskFull
        expr: ringlog_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Broker {{ $labels.instance }} has no space for records"
          description: "Free disk space, or lower retention.ms or retention.bytes. For a tiered topic, lower only local.retention.* and check the object store."

      - alert: RinglogDiskStalled
        expr: ringlog_disk_stalled == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of broker {{ $labels.instance }} hangs or is very slow"
          description: "Check its volume and dmesg. Run: ringlog cluster status"

      - alert: RinglogDiskFillingUp
        expr: predict_linear(ringlog_disk_free_bytes[1h], 4 * 3600) < 2 * ringlog_disk_reserve_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "At this rate, the disk of broker {{ $labels.instance }} is nearly full within four hours"
          description: "Below twice the reserve, expired records are deleted even if a group has not finished them. Free disk space, or lower retention.ms or retention.bytes. For a tiered topic, lower only local.retention.* and check the object store."

      - alert: RinglogDamage
        expr: ringlog_partitions_damaged > 0 or increase(ringlog_damage_found_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Broker {{ $labels.instance }} found damaged data"
          description: "Check the disk, even if the data was repaired. Run: ringlog doctor"

      - alert: RinglogCertificateExpiring
        expr: ringlog_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.setting }} of broker {{ $labels.instance }} expires within 14 days, or has expired"
          description: "Replace the certificate and its key. The broker needs no restart. Run: ringlog doctor"

      # Redirects are not errors. Nor are the answers to "create it unless it exists" and "does it
      # exist?", the refusal of an exclusive group's standby, or a leaving member's last heartbeat.
      - alert: RinglogRequestErrors
        expr: >
          sum by (job, instance) (
            rate(ringlog_requests_total{error!~"none|not_leader|not_controller|topic_exists|user_exists|unknown_group|group_taken"}[5m])
            unless rate(ringlog_requests_total{error="unknown_topic", api!~"produce|fetch"}[5m])
            unless rate(ringlog_requests_total{error="unknown_member", api="group_heartbeat"}[5m])
          )
          / sum by (job, instance) (rate(ringlog_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to broker {{ $labels.instance }} fail"
          description: "The api and error labels of ringlog_requests_total name the cause."

      - alert: RinglogSlowCommits
        expr: histogram_quantile(0.99, rate(ringlog_commit_duration_seconds_bucket[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Commits on broker {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          description: "If flushes are slow too, check the disks. Otherwise check the network and the CPU."

  - name: ringlog-recovery
    rules:
      - alert: RinglogBackupTooOld
        expr: >-
          max by (job) (ringlog_backup_interval_seconds) unless on (job)
          (min by (job) (ringlog_backup_age_seconds) < 3 * max by (job) (ringlog_backup_interval_seconds))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The backup has had no complete checkpoint for three intervals"
          description: "Run ringlog backup status, which gives the reason."
      - alert: RinglogBackupNotExpiring
        expr: max by (job) (ringlog_backup_expiry_suspended) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Nothing expires from the backup, so deleted records stay in the store"
          description: "Run ringlog backup status, which gives the reason."
      - alert: RinglogTieringBehind
        expr: >-
          max by (job, topic) (ringlog_history_waiting_seconds) > on (job) group_left
          3 * max by (job) (ringlog_backup_interval_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Segments of {{ $labels.topic }} stay on disk past their local retention"
          description: "Run ringlog cluster status, which gives the reason."
      - alert: RinglogReplicasNotMoving
        expr: max by (job) (ringlog_healing_stuck + ringlog_stuck_moves) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Replicas cannot be rebuilt or moved"
          description: "Run ringlog cluster status, which gives the reason."

  - name: ringlog-mirror
    rules:
      - alert: RinglogMirrorDiffers
        expr: max by (job) (ringlog_mirror_differences) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The standby differs from its primary in {{ $value }} ways"
          description: "Run ringlog mirror status, which lists the differences."
      - alert: RinglogMirrorLagging
        expr: max by (job, topic) (ringlog_mirror_lag_seconds) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The standby's copy of {{ $labels.topic }} is {{ $value | humanizeDuration }} behind"
          description: "Check that ringlog mirror run is running, and read its log."

  # A Kafka client's group id can be any text, so the commands below quote it for the shell.
  - name: ringlog-groups
    rules:
      # This fires before records with an unrecognized error have waited their 5 minutes.
      - alert: RinglogGroupPaused
        expr: max by (job, group) (ringlog_group_paused_members) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Consumers of group {{ $labels.group }} have slowed down because their handler keeps failing"
          description: >-
            Run: ringlog group describe -- '{{ reReplaceAll "'" "'\\''" $labels.group }}'

      - alert: RinglogGroupLagging
        expr: max by (job, group, topic) (ringlog_group_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind in {{ $labels.topic }}"
          description: >-
            Run: ringlog group describe -- '{{ reReplaceAll "'" "'\\''" $labels.group }}'

      # RinglogGroupLagging cannot fire without the age of the lag. A leader may not tell its end
      # offset, or may not count the records. The age may also be one of the omitted series.
      - alert: RinglogGroupLagUnknown
        expr: >
          max by (job, group, topic) (
            ringlog_group_unknown_partitions > 0
            or (
              ringlog_group_lag_records > 0 unless ringlog_group_lag_seconds
              unless on (job, instance) ringlog_group_series_omitted > 0
            )
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "It is unknown how far group {{ $labels.group }} is behind in {{ $labels.topic }}"
          description: "A partition's leader does not respond to the group's coordinator. Run: ringlog cluster status"

      - alert: RinglogTransactionUnfinished
        expr: max by (job) (ringlog_transaction_age_seconds) > 120
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A transaction has held up the readers of its partitions for {{ $value | humanizeDuration }}"
          description: "Run: ringlog transaction list"

      - alert: RinglogDeadLettersPending
        expr: max by (job, group, topic) (ringlog_dead_letters_pending) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} records of {{ $labels.topic }} failed in group {{ $labels.group }}"
          description: >-
            Run: ringlog dlq show -- {{ $labels.topic }} '{{ reReplaceAll "'" "'\\''" $labels.group }}'

      - alert: RinglogGroupLostRecords
        expr: >
          max by (job, group, topic) (increase(ringlog_group_lost_records_total[1h])) > 0
          and on (job, group) max_over_time(ringlog_group_members[1d]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Records of {{ $labels.topic }} were deleted before group {{ $labels.group }} finished them"
          description: "Add consumers, or raise retention.ms or retention.bytes."

      - alert: RinglogGroupAbandoned
        expr: >
          max by (job, group, topic) (increase(ringlog_group_lost_records_total[1h])) > 0
          unless on (job, group) max_over_time(ringlog_group_members[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} has had no member for a day, and records of {{ $labels.topic }} expire unread"
          description: >-
            Start its consumers. If it is no longer used, run: ringlog group delete -- '{{ reReplaceAll "'" "'\\''" $labels.group }}'

  - name: ringlog-outboxes
    rules:
      - alert: RinglogOutboxStuck
        expr: >
          max by (job) (ringlog_outbox_oldest_row_age_seconds) > 300
          or max by (job) (max_over_time(ringlog_outbox_health{state="ok"}[5m])) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Events wait in the outbox of {{ $labels.job }}"
          description: "The relay's log names the outage, the refused row or the unread schema."

      - alert: RinglogOutboxRelayDown
        expr: >
          max by (job) (max_over_time(ringlog_outbox_oldest_row_age_seconds[1d]))
          unless max by (job) (ringlog_outbox_oldest_row_age_seconds)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No relay delivers the outbox of {{ $labels.job }}"
          description: "Read the relay's log, and start it again."
