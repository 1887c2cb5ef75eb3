# Three nodes with API keys, and TLS for clients and peers, for your own CA and provisioning tools.
# `tq-admin init` generates such a file with its secrets; see docs/operations/production.md.
# The same file on every host; the environment identifies the node:
#   TQ_NODE_ID=node1 ADVERTISE=host1:7379 TQ_RAFT_SECRET=... tq-broker --config config/cluster-secure.yaml
# `kill -HUP` reloads API keys and certificates.
persistence:
  data_dir: ${DATA_DIR:-/var/lib/tq}
# Uncomment for a daily backup of each node.
# backup: {directory: /var/backups/tq, interval_seconds: 24h, keep: 7}
raft:
  enabled: true
  node_id: ${TQ_NODE_ID}
  bind: 0.0.0.0:7379
  advertise: ${ADVERTISE}
  peers:
    node1: host1:7379
    node2: host2:7379
    node3: host3:7379
  # A peer needs both this secret and a certificate signed by the CA.
  secret: ${TQ_RAFT_SECRET}
  tls_ca: ${CA_PATH:-/etc/tq/ca.pem}
  tls_cert: ${CERT_PATH:-/etc/tq/broker.pem}
  tls_key: ${KEY_PATH:-/etc/tq/broker.key}
api:
  enable_tls: true
  tls_cert_path: ${CERT_PATH:-/etc/tq/broker.pem}
  tls_key_path: ${KEY_PATH:-/etc/tq/broker.key}
auth:
  enabled: true
  # Paste the output of `tq-admin hash-key` here, in quotes, so that a reload can change the keys.
  api_keys:
    - name: shop
      key_hash: ${KEY_HASH_SHOP}
      permissions: [submit_tasks, read_tasks]
      rate_limit_per_second: 1000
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
