# Three nodes that share this file. The environment identifies the node:
#   TQ_NODE_ID=node2 ADVERTISE=host2:7379 TQ_RAFT_SECRET=... tq-broker --config config/cluster.yaml
broker:
  # There are no API keys, so every host of a private network has full access. cluster-secure.yaml has keys.
  host: 0.0.0.0
  port: 6379
persistence:
  data_dir: ${DATA_DIR:-/var/lib/tq}
raft:
  enabled: true
  node_id: ${TQ_NODE_ID:-node1}
  bind: 0.0.0.0:7379
  advertise: ${ADVERTISE:-host1:7379}
  # Each node ignores its own entry.
  peers:
    node1: host1:7379
    node2: host2:7379
    node3: host3:7379
  # To add a node, start it with TQ_JOIN=true and run `tq-admin add-node node4 host4:7379`.
  join: ${TQ_JOIN:-false}
  election_timeout_ms: 1000
  heartbeat_interval_ms: 100
  secret: ${TQ_RAFT_SECRET}
api:
  rest_port: 8080
  grpc_port: 9090
monitoring:
  log_level: info
  log_format: json
