# promtool test rules deploy/prometheus/tq-rules.test.yml
rule_files: [tq-rules.yml]
evaluation_interval: 1m

tests:
  - name: dead letters fire from the first one, and not after a failed scrape
    interval: 1m
    input_series:
      - series: tq_tasks_total{instance="a", status="dead_letter", task_type="mail"}
        values: _x20 1x39 stale _x19 1x19 2x20
    promql_expr_test:
      - {expr: &dead 'count(ALERTS{alertname="TqDeadLetters", task_type="mail"})', eval_time: 19m}
      - {expr: *dead, eval_time: 21m, exp_samples: &one [{labels: "{}", value: 1}]}
      - {expr: *dead, eval_time: 35m}
      - {expr: *dead, eval_time: 82m}
      - {expr: *dead, eval_time: 102m, exp_samples: *one}

  - name: the first burst of refused submits fires
    interval: 1m
    input_series:
      - series: tq_rejections_total{instance="a", code="QUEUE_DEPTH_EXCEEDED"}
        values: _x20 50x20
    promql_expr_test:
      - {expr: &refused 'count(ALERTS{alertname="TqSubmitsRefused", alertstate="firing"})', eval_time: 22m, exp_samples: *one}
      - {expr: *refused, eval_time: 30m}

  - name: a hung disk, corruption, a wrong clock and a late backup each fire
    interval: 1m
    input_series:
      - {series: 'tq_disk_sync_wait_seconds{instance="a"}', values: 0x5 60+60x10}
      - {series: 'tq_store_corrupt{instance="a"}', values: 0x5 1 0x9}
      - {series: 'tq_clock_error_seconds{instance="a"}', values: 0x5 -86400x10}
      - {series: 'tq_backup_lag_seconds{instance="a"}', values: 10x5 70+60x10}
      - {series: 'tq_backup_log_interval_seconds{instance="a"}', values: 10x16}
    promql_expr_test:
      - expr: &faults 'count(ALERTS{alertname=~"TqDiskStalled|TqStoreCorrupt|TqClockOff|TqBackupLags", alertstate="firing"})'
        eval_time: 5m
      - {expr: *faults, eval_time: 10m, exp_samples: [{labels: "{}", value: 4}]}

  - name: a backup is too old after one and a half intervals
    interval: 1m
    input_series:
      - {series: 'tq_backup_interval_seconds{instance="a"}', values: 3600x180}
      - {series: 'tq_backup_last_success_timestamp_seconds{instance="a"}', values: 60x150 9000x29}
      - {series: 'tq_disk_free_bytes{instance="a"}', values: 1000x180}
    promql_expr_test:
      - {expr: &old 'count(ALERTS{alertname="TqBackupTooOld", alertstate="firing"})', eval_time: 100m}
      - {expr: *old, eval_time: 125m, exp_samples: *one}
      - {expr: *old, eval_time: 155m}
      - {expr: &none 'count(ALERTS{alertname="TqNoScheduledBackups", alertstate="firing"})', eval_time: 100m}

  - name: a filling disk without backups
    interval: 1m
    input_series:
      - {series: 'tq_disk_free_bytes{instance="a"}', values: 1000-10x100}
      - {series: 'tq_disk_reserve_bytes{instance="a"}', values: 100x100}
    promql_expr_test:
      - {expr: *none, eval_time: 70m, exp_samples: *one}
      - {expr: 'count(ALERTS{alertname="TqDiskFilling", alertstate="firing"})', eval_time: 30m, exp_samples: *one}
      - {expr: &full 'count(ALERTS{alertname="TqDiskFull", alertstate="firing"})', eval_time: 80m}
      - {expr: *full, eval_time: 95m, exp_samples: *one}

  - name: certificates warn at 30 days and page at 7
    interval: 1m
    input_series:
      - {series: 'tq_certificate_expiry_timestamp_seconds{instance="a", setting="in 31 days"}', values: 2678400x5}
      - {series: 'tq_certificate_expiry_timestamp_seconds{instance="a", setting="in 29 days"}', values: 2505600x5}
      - {series: 'tq_certificate_expiry_timestamp_seconds{instance="a", setting="in 6 days"}', values: 518400x5}
    promql_expr_test:
      - expr: count by (setting, severity) (ALERTS{alertname=~"TqCertificate.*"})
        eval_time: 2m
        exp_samples:
          - {labels: '{setting="in 29 days", severity="warn"}', value: 1}
          - {labels: '{setting="in 6 days", severity="warn"}', value: 1}
          - {labels: '{setting="in 6 days", severity="page"}', value: 1}

  - name: tasks that stay parked alert, and those of a rolling deploy do not
    interval: 1m
    input_series:
      - {series: 'tq_parked_tasks{instance="a", task_type="checkout"}', values: 0 40x10}
      - {series: 'tq_parked_tasks{instance="b", task_type="checkout"}', values: 0 40x10}
      - {series: 'tq_parked_tasks{instance="a", task_type="billing"}', values: 0x5 3 2 1}
    promql_expr_test:
      - expr: count by (task_type) (ALERTS{alertname="TqTasksParked", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{task_type="checkout"}', value: 1}

  - name: tasks that wait for a retry have their own alert
    interval: 1m
    input_series:
      - {series: 'tq_exhausted_tasks{instance="a", task_type="checkout"}', values: 0 2x10}
      - {series: 'tq_parked_tasks{instance="a", task_type="checkout"}', values: 0x11}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname=~"TqTasks(Parked|Exhausted)", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="TqTasksExhausted"}', value: 1}

  - name: a healthy namespace does not hide another's trouble
    interval: 1m
    input_series:
      - {series: 'tq_workers_connected{instance="a"}', values: 5x20}
      - {series: 'tq_tasks_pending{instance="a"}', values: 3x20}
      - {series: 'tq_tasks_total{instance="a", status="completed"}', values: 0+1000x20}
      - {series: 'tq_tasks_total{instance="a", status="failed"}', values: 0x20}
      - {series: 'tq_namespace_waiting_tasks{instance="a"}', values: 5000x20}
      - {series: 'tq_workers_connected{instance="a", tq_namespace="shop"}', values: 0x20}
      - {series: 'tq_tasks_pending{instance="a", tq_namespace="shop"}', values: 90x20}
      - {series: 'tq_tasks_total{instance="a", tq_namespace="shop", status="failed"}', values: 0+1x20}
      - {series: 'tq_namespace_waiting_tasks{instance="a", tq_namespace="shop"}', values: 90x20}
      - {series: 'tq_quota_waiting_tasks{instance="a", tq_namespace="shop"}', values: 100x20}
    promql_expr_test:
      - expr: count by (alertname, tq_namespace) (ALERTS{alertname!="TqNoLeader", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="TqNoWorkers", tq_namespace="shop"}', value: 1}
          - {labels: '{alertname="TqFailureRatio", tq_namespace="shop"}', value: 1}
          - {labels: '{alertname="TqNamespaceAlmostFull", tq_namespace="shop"}', value: 1}

  - name: failures that last alert, and a brief one does not
    interval: 1m
    input_series:
      - {series: 'tq_backup_failures_total{instance="forbidden deletes"}', values: 0+0.1x90}
      - {series: 'tq_backup_failures_total{instance="brief outage"}', values: 0x40 5x50}
      - {series: 'tq_backup_conflicts{instance="leader"}', values: 0x70 1x20}
      - {series: 'tq_disk_read_errors_total{instance="leader"}', values: 0x75 1x15}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertname!="TqNoLeader", alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="TqBackupsKeepFailing", instance="forbidden deletes"}', value: 1}
          - {labels: '{alertname="TqBackupConflict"}', value: 1}
          - {labels: '{alertname="TqDiskReadErrors", instance="leader"}', value: 1}

  - name: frequent elections alert, and a rolling restart or a node that resyncs does not
    interval: 1m
    input_series:
      - {series: 'tq_raft_term{instance="a"}', values: 40x10 41 42 43x20 44+1x20}
      - {series: 'tq_raft_term{instance="emptied"}', values: 0x10 41 42 43x20}
    promql_expr_test:
      - expr: count(ALERTS{alertname="TqFrequentElections"})
        eval_time: 15m
        exp_samples: []
      - expr: count(ALERTS{alertname="TqFrequentElections"})
        eval_time: 50m
        exp_samples:
          - {labels: '{}', value: 1}

  - name: the first refused connection alerts, and so do later ones, but old ones do not
    interval: 1m
    input_series:
      - {series: 'tq_rejections_total{instance="first", code="TOO_MANY_CONNECTIONS"}', values: _x18 1x5}
      - {series: 'tq_rejections_total{instance="later", code="TOO_MANY_CONNECTIONS"}', values: 1x17 2x5}
      - {series: 'tq_rejections_total{instance="old", code="TOO_MANY_CONNECTIONS"}', values: 7x25}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TqConnectionsRefused", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{instance="first"}', value: 1}
          - {labels: '{instance="later"}', value: 1}

  - name: a broker that is no target pages, and one that restarts does not
    interval: 1m
    input_series:
      - {series: 'up{job="tq-broker", instance="a"}', values: 1x40}
      - {series: 'up{job="tq-broker", instance="b"}', values: 1x9 stale _ 1x28}
      - {series: 'up{job="tq-broker", instance="c"}', values: 1x19 stale}
      - {series: 'tq_raft_follower_lag_entries{instance="a", node="b"}', values: 0x40}
      - {series: 'tq_raft_follower_lag_entries{instance="a", node="c"}', values: 0x40}
    promql_expr_test:
      - {expr: &missing 'count(ALERTS{alertname="TqBrokerMissing", alertstate="firing"})', eval_time: 9m}
      - {expr: *missing, eval_time: 11m}
      - {expr: *missing, eval_time: 19m}
      - {expr: *missing, eval_time: 26m, exp_samples: *one}

  - name: a single broker is not missing
    interval: 1m
    input_series:
      - {series: 'up{job="tq-broker", instance="a"}', values: 1x10}
    promql_expr_test:
      - {expr: *missing, eval_time: 10m}

  - name: many dead letters warn while they grow, until they are purged
    interval: 1m
    input_series:
      - {series: 'tq_tasks_stored{instance="a", status="dead_letter"}', values: 0+20x90 0x10}
      - {series: 'tq_tasks_stored{instance="a", status="dead_letter", tq_namespace="still"}', values: 5000x100}
      - {series: 'tq_tasks_stored{instance="a", status="completed"}', values: 0+5000x100}
    promql_expr_test:
      - {expr: &pile 'count(ALERTS{alertname="TqDeadLettersPileUp", alertstate="firing"})', eval_time: 45m}
      - {expr: *pile, eval_time: 70m, exp_samples: *one}
      - {expr: *pile, eval_time: 95m}
