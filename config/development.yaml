# One broker on loopback, with human-readable logs.
#   tq-broker --config config/development.yaml
broker:
  host: 127.0.0.1
persistence:
  data_dir: ./data
  completed_task_retention_days: 1
monitoring:
  log_level: debug
  log_format: text
worker:
  heartbeat_interval_secs: 5
  graceful_shutdown_timeout_secs: 10
