# For `promtool test rules`, next to the unpacked chart.
rule_files: [jangada/files/alerts.yaml]
tests:
  - name: a healthy cluster raises nothing
    interval: 1m
    input_series:
      - {series: 'up{job="jangada"}', values: 1x60}
      - {series: 'etcd_server_has_leader{job="jangada"}', values: 1x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="jangada"}', values: 900x60}
      - {series: 'etcd_server_quota_backend_bytes{job="jangada"}', values: -1x60}
      - {series: 'jangada_backup_age_seconds{job="jangada"}', values: 0+60x60}
      - {series: 'jangada_backup_interval_seconds{job="jangada"}', values: 3600x60}
      - {series: 'jangada_client_limited_total{job="jangada",action="waited"}', values: 0+9x60}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 1h, exp_samples: []}

  - name: one member is down, and the others have no leader and no backups
    interval: 1m
    input_series:
      - {series: 'up{job="jangada",instance="a"}', values: 0x60}
      - {series: 'up{job="jangada",instance="b"}', values: 1x60}
      - {series: 'etcd_server_has_leader{job="jangada",instance="b"}', values: 0x60}
      - {series: 'jangada_backup_age_seconds{job="jangada"}', values: 0+60x60}
      - {series: 'jangada_backup_interval_seconds{job="jangada"}', values: 600x60}
      - {series: 'jangada_backup_failures_total{job="jangada"}', values: 0+1x60}
      - {series: 'jangada_backup_lag_seconds{job="jangada"}', values: 0+60x60}
      - {series: 'jangada_backup_continuous_interval_seconds{job="jangada"}', values: 5x60}
      - {series: 'jangada_backup_other_timelines{job="jangada"}', values: 1x60}
      - {series: 'jangada_backup_wrong_directory{job="jangada"}', values: 1x60}
      - {series: 'jangada_backup_wrong_key{job="jangada"}', values: 1x60}
      - {series: 'jangada_backup_damages_total{job="jangada"}', values: 0x20 1x40}
      - {series: 'jangada_backup_foreign_objects{job="jangada"}', values: 2x60}
      - {series: 'jangada_backup_versions_kept{job="jangada"}', values: 1x60}
      - {series: 'jangada_backup_restore_test_skipped{job="jangada"}', values: 1x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="JangadaNoLeader"}', value: 1}
          - {labels: '{alertname="JangadaMemberDown"}', value: 1}
          - {labels: '{alertname="JangadaMemberWithoutLeader"}', value: 1}
          - {labels: '{alertname="JangadaBackupOverdue"}', value: 1}
          - {labels: '{alertname="JangadaBackupsFail"}', value: 1}
          - {labels: '{alertname="JangadaBackupLags"}', value: 1}
          - {labels: '{alertname="JangadaBackupDirectoryShared"}', value: 1}
          - {labels: '{alertname="JangadaBackupDirectoryWrong"}', value: 1}
          - {labels: '{alertname="JangadaBackupKeyWrong"}', value: 1}
          - {labels: '{alertname="JangadaBackupDamaged"}', value: 1}
          - {labels: '{alertname="JangadaBackupObjectsForeign"}', value: 1}
          - {labels: '{alertname="JangadaBackupVersionsKept"}', value: 1}
          - {labels: '{alertname="JangadaRestoreUntested"}', value: 1}

  - name: a cluster is bootstrapped, and meets another
    interval: 1m
    input_series:
      - {series: 'up{job="jangada"}', values: 1x180}
      - {series: 'jangada_other_clusters_seen{job="jangada"}', values: 1x100 0x80}
      - {series: 'jangada_majority_lost{job="jangada"}', values: 1x100 0x80}
      - series: 'jangada_cluster_event_timestamp_seconds{job="jangada",event="bootstrap"}'
        values: 0x60 3600x120
      - series: 'jangada_cluster_event_timestamp_seconds{job="jangada",event="replacement"}'
        values: 0x180
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="JangadaSplitBrain"}', value: 1}
          - {labels: '{alertname="JangadaClusterBegun"}', value: 1}
          - {labels: '{alertname="JangadaMajorityLost"}', value: 1}
      - {expr: ALERTS, eval_time: 2h, exp_samples: []}

  - name: elections raise an alert, and handovers do not
    interval: 1m
    input_series:
      - {series: 'up{job="jangada"}', values: 1x90}
      - {series: 'jangada_cluster_events_total{job="jangada",event="handover"}', values: 0+1x90}
      - {series: 'jangada_cluster_events_total{job="jangada",event="election"}', values: 0x30 1+1x60}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="JangadaFrequentElections"}', value: 1}

  - name: all members are gone
    interval: 1m
    input_series:
      - {series: 'up{job="jangada"}', values: 1 1 stale}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="JangadaAllMembersDown"}', value: 1}
