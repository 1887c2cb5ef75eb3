# Three nodes that share this file. The environment identifies the node:
#   TQ_NODE_ID=node2 ADVERTISE=host2:7379 TQ_RAFT_SECRET=... tq-broker --config config/cluster.yaml
broker:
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
  # Recommended once you no longer need a rollback to 0.7.0, which refuses unknown keys:
  # failover_grace_seconds: 30  # workers keep their tasks while they look for a new leader
  # form_with_all: true         # empty nodes form no new cluster while another node is down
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
