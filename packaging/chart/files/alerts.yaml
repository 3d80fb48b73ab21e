# Prometheus' alert rules for Jangada (docs/operating/monitoring.md). The chart replaces the
# selector job="jangada" by that of its release. Without the chart, give the scrape job that name.
groups:
  - name: jangada
    rules:
      - alert: JangadaNoLeader
        expr: max by (namespace, job) (etcd_server_has_leader{job="jangada"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No member of {{ $labels.job }} has a leader, so writes fail.
          description: Start the missing members. Their logs say whether a majority is lost.
      - alert: JangadaMemberDown
        expr: up{job="jangada"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is down."
          description: Its log says why.
      - alert: JangadaAllMembersDown
        expr: absent(up{job="jangada"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No member answers Prometheus.
          description: Check the members, and whether Prometheus may reach their metrics port.
      - alert: JangadaMemberWithoutLeader
        expr: etcd_server_has_leader{job="jangada"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no leader, cannot serve, or waits to join."
          description: Read its /readyz, and check the network between the peer ports.
      - alert: JangadaFrequentElections
        expr: >-
          sum by (namespace, job)
          (increase(jangada_cluster_events_total{job="jangada",event="election"}[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader of {{ $labels.job }} keeps changing.
          description: Run `jangada events`, which names the cause of each election.
      - alert: JangadaAlarm
        expr: >-
          max by (namespace, job, alarm_type) (etcd_debugging_server_alarms{job="jangada"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The alarm {{ $labels.alarm_type }} stops the writes of {{ $labels.job }}.
          description: Run `jangada doctor`. For NOSPACE, `jangada du` shows what fills the store.
      - alert: JangadaQuotaNearlyReached
        expr: >-
          etcd_mvcc_db_total_size_in_use_in_bytes{job="jangada"}
          / (etcd_server_quota_backend_bytes{job="jangada"} > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota."
          description: Run `jangada du`, which shows what fills it.
      - alert: JangadaPrefixNearlyFull
        expr: >-
          max by (namespace, job, prefix) (
          jangada_quota_used_bytes{job="jangada"} / (jangada_quota_limit_bytes{job="jangada"} > 0) > 0.8
          or jangada_quota_used_keys{job="jangada"} / (jangada_quota_limit_keys{job="jangada"} > 0) > 0.8)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.prefix }} uses {{ $value | humanizePercentage }} of its quota."
          description: Delete keys and compact, or raise the limit with `jangada quota set`.
      - alert: JangadaIndexNearLimit
        expr: >-
          jangada_index_bytes{job="jangada"} / (jangada_index_limit_bytes{job="jangada"} > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The keys of {{ $labels.instance }} will soon fill its memory.
          description: See `jangada du`. Delete keys and compact, or give the member more memory.
      - alert: JangadaDiskFull
        expr: max by (namespace, job, server_id) (jangada_disk_full{job="jangada"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of the member {{ $labels.server_id }} is full.
          description: Free some space. The member then catches up automatically.
      - alert: JangadaSlowDisk
        expr: >-
          histogram_quantile(0.99,
          rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="jangada"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A sync of {{ $labels.instance }} takes {{ $value | humanizeDuration }}.
          description: Give the member a faster disk, or one of its own.
      - alert: JangadaClientsRejected
        expr: >-
          increase(jangada_client_limited_total{job="jangada", action!="waited", limit!="rate"}[10m])
          > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects clients at its limit of {{ $labels.limit }}."
          description: Run `jangada top`, which shows who loads the cluster.
      - alert: JangadaBackupOverdue
        expr: >-
          min by (namespace, job) (jangada_backup_age_seconds{job="jangada"}
          / jangada_backup_interval_seconds{job="jangada"}) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has missed a backup."
          description: None was taken, or no second member could read it. The logs say why.
      - alert: JangadaBackupsFail
        expr: >-
          sum by (namespace, job) (increase(jangada_backup_failures_total{job="jangada"}[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The members of {{ $labels.job }} cannot use the location of their backups.
          description: Check --backup-url, the credentials and the free space.
      - alert: JangadaBackupLags
        expr: >-
          max by (namespace, job) (jangada_backup_lag_seconds{job="jangada"}
          - jangada_backup_continuous_interval_seconds{job="jangada"}) > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A restore of {{ $labels.job }} would lose more than a minute."
          description: The bucket is slow or fails, or no second member can read it. See the logs.
      - alert: JangadaBackupDirectoryShared
        expr: max by (namespace, job) (jangada_backup_other_timelines{job="jangada"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Another cluster has backups in the directory of {{ $labels.job }}."
          description: A restore would wait. Move that cluster and its backups to another directory.
      - alert: JangadaBackupDirectoryWrong
        expr: jangada_backup_wrong_directory{job="jangada"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not find its cluster's newest backup."
          description: Its share is not mounted, or the bucket is another or was emptied.
      - alert: JangadaBackupKeyWrong
        expr: jangada_backup_wrong_key{job="jangada"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not restore its cluster's backups."
          description: Give all members the same --backup-key-file.
      - alert: JangadaBackupDamaged
        expr: >-
          sum by (namespace, job) (increase(jangada_backup_damages_total{job="jangada"}[1h])) > 0
          or max by (namespace, job) (jangada_backup_damaged{job="jangada"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "A backup of {{ $labels.job }} is damaged."
          description: The cluster begins a new chain. Its log names the object. Check the storage.
      - alert: JangadaBackupObjectsForeign
        expr: max by (namespace, job) (jangada_backup_foreign_objects{job="jangada"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Somebody without the key has written to the backups of {{ $labels.job }}."
          description: Such objects can stop a restore. 'jangada snapshot list' names them.
      - alert: JangadaBackupVersionsKept
        expr: max by (namespace, job) (jangada_backup_versions_kept{job="jangada"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Expired backups of {{ $labels.job }} stay in the bucket as versions."
          description: >-
            Give the bucket a lifecycle rule that expires noncurrent versions. If it has one that
            the members cannot read, silence this alert.
      - alert: JangadaRestoreUntested
        expr: >-
          min by (namespace, job) (jangada_backup_restore_test_age_seconds{job="jangada"}
          / jangada_backup_interval_seconds{job="jangada"}) > 3
          or max by (namespace, job) (jangada_backup_restore_test_skipped{job="jangada"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has not tested a restore of its backups."
          description: No other member can read them, or has the room. The members' logs say why.
      - alert: JangadaSplitBrain
        expr: jangada_other_clusters_seen{job="jangada"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} sees a split brain."
          description: Its log names the server. Find out which has your data before you change either.
      - alert: JangadaMajorityLost
        expr: jangada_majority_lost{job="jangada"} > 0
        labels: {severity: critical}
        annotations:
          summary: A majority of {{ $labels.job }} has lost its data.
          description: "{{ $labels.instance }} has the last copy. Its log says how to go on."
      - alert: JangadaClusterBegun
        expr: >-
          time() - jangada_cluster_event_timestamp_seconds{job="jangada",
          event=~"bootstrap|restore|forced_recovery"} < 1800
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has begun anew, by a {{ $labels.event }}."
          description: Unless this is its first start, volumes were lost, and perhaps writes.
      - alert: JangadaMemberReplaced
        expr: >-
          time() - jangada_cluster_event_timestamp_seconds{job="jangada",event=~"replacement|set_aside"}
          < 1800
        labels: {severity: warning}
        annotations:
          summary: A member of {{ $labels.job }} has lost its data, or had outdated data.
          description: It joins again automatically. The log of {{ $labels.instance }} names it.
      - alert: JangadaServerWaits
        expr: jangada_declared_servers_waiting{job="jangada"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The members of {{ $labels.job }} are not the declared servers.
          description: The leader's log and page say why.
      - alert: JangadaClockStray
        expr: abs(jangada_clock_offset_seconds{job="jangada"}) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} is {{ $value }} s off.
          description: Check its time service. The cluster time is right while a majority is.
      - alert: JangadaCertificateExpires
        expr: jangada_certificate_not_after_timestamp_seconds{job="jangada"} - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} of {{ $labels.instance }} expires within two weeks."
          description: Replace the file. No restart is needed.
      - alert: JangadaAuditLogFull
        expr: jangada_audit_log_full{job="jangada"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log."
          description: Free some space on that disk.
      - alert: JangadaStandbyStalls
        expr: >-
          jangada_standby{job="jangada"} == 1
          and time() - jangada_standby_last_report_timestamp_seconds{job="jangada"} > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Nothing keeps the standby {{ $labels.job }} up to date.
          description: Run jangada migrate before the source compacts its history.
