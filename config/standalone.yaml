# One durable broker with API keys.
#   TQ_KEY_HASH_CI='...' TQ_KEY_HASH_WORKERS='...' TQ_KEY_HASH_OPERATOR='...' tq-broker --config config/standalone.yaml
# tq-admin hash-key makes the hashes.
broker:
  host: 0.0.0.0
  port: 6379
  max_connections: 1000
  queue_depth_threshold: 100000
persistence:
  data_dir: ${DATA_DIR:-/var/lib/tq}
  durability: strict
  wal_sync_interval_ms: 0
  completed_task_retention_days: 7
api:
  rest_port: 8080
  grpc_port: 9090
  # To enable TLS:
  # enable_tls: true
  # tls_cert_path: /etc/tq/broker.crt
  # tls_key_path: /etc/tq/broker.key
auth:
  enabled: true
  api_keys:
    - name: ci
      key_hash: ${TQ_KEY_HASH_CI}
      permissions: [submit_tasks, read_tasks]
      rate_limit_per_second: 100
    - name: workers
      key_hash: ${TQ_KEY_HASH_WORKERS}
      # Cron schedules and subtasks need submit_tasks. Add read_tasks if tasks read results.
      permissions: [work_tasks, submit_tasks]
      rate_limit_per_second: null
    - name: operator
      key_hash: ${TQ_KEY_HASH_OPERATOR}
      permissions: [admin]
      rate_limit_per_second: null
monitoring:
  prometheus_port: 9108
  log_level: info
  log_format: json
