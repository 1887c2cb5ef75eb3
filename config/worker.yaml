# A worker with its brokers, queues and concurrency.
#   TQ_API_KEY=... tq-worker --config config/worker.yaml shop.tasks:app
worker:
  broker_addrs:
    - ${BROKER:-127.0.0.1:6379}
  queues: [default, mail]
  kind: auto
  heartbeat_interval_secs: 15
  graceful_shutdown_timeout_secs: 60
monitoring:
  log_level: info
  log_format: json
