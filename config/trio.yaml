# Three brokers on one machine, for trying a cluster. Each takes its name and ports from the environment,
# and RAFT_PORT must be its own in `peers` below:
#   NODE=n1 PORT=6381 RAFT_PORT=7381 REST_PORT=8081 tq-broker --config config/trio.yaml
# They listen only on loopback, because this secret is public. On real hosts, use `tq-admin init`.
broker: {host: 127.0.0.1, port: "${PORT}"}
persistence: {data_dir: "trio/${NODE}"}
raft:
  enabled: true
  node_id: ${NODE}
  bind: 127.0.0.1:${RAFT_PORT}
  peers: {n1: "127.0.0.1:7381", n2: "127.0.0.1:7382", n3: "127.0.0.1:7383"}
  join: ${JOIN:-false}
  secret: a-secret-that-all-nodes-share
api: {rest_port: "${REST_PORT}", grpc_port: null}
