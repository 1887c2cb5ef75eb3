# One broker that requires an API key and a client certificate. See docs/operations/security.md.
#   TLS_CERT_PATH=/etc/tq/broker.crt TLS_KEY_PATH=/etc/tq/broker.key TLS_CLIENT_CA_PATH=/etc/tq/clients.pem \
#   KEY_HASH_CI='...' KEY_HASH_WORKERS='...' KEY_HASH_PROMETHEUS='...' KEY_HASH_OPERATOR='...' \
#   tq-broker --config config/secure.yaml
# `kill -HUP` reloads API keys and certificates.
broker:
  host: 0.0.0.0
  port: 6379
persistence:
  data_dir: ${DATA_DIR:-/var/lib/tq}
api:
  rest_port: 8080
  grpc_port: 9090
  enable_tls: true
  tls_cert_path: ${TLS_CERT_PATH}
  tls_key_path: ${TLS_KEY_PATH}
  # The CAs of client certificates. Remove this line to disable mutual TLS.
  tls_client_ca_path: ${TLS_CLIENT_CA_PATH}
auth:
  enabled: true
  # `tq-admin keys create` prints such entries, and `tq-admin hash-key` hashes a key of your own.
  api_keys:
    - name: ci
      key_hash: ${KEY_HASH_CI}
      permissions: [submit_tasks, read_tasks]
      # Default: 100. Each task of a batch counts.
      rate_limit_per_second: 500
    - name: workers
      key_hash: ${KEY_HASH_WORKERS}
      # Cron schedules and subtasks need submit_tasks. Add read_tasks if tasks read results.
      permissions: [work_tasks, submit_tasks]
      rate_limit_per_second: null
    - name: prometheus
      key_hash: ${KEY_HASH_PROMETHEUS}
      permissions: [read_tasks]
      namespace: "*"
      rate_limit_per_second: 100
    - name: operator
      key_hash: ${KEY_HASH_OPERATOR}
      permissions: [admin]
      namespace: "*"
      rate_limit_per_second: null
